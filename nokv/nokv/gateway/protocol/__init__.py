"""The wire format of S3: requests, signatures, bodies, XML and errors. It knows no files."""
