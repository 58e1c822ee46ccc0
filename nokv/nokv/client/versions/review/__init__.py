"""Changes as a reviewer reads them, in the console or in a terminal."""
