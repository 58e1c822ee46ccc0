"""Where the stored bytes are: a survey of all objects, and the report made from it."""
