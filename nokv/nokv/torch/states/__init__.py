"""Convert between the nested state of a job and the flat names that torch stores."""
