"""The signer process: gives clients with tokens their access to the object store."""
