"""Start the systems that NoKV is compared with."""
