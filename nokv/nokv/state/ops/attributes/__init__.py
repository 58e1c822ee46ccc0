"""Commands that change attributes, ACLs and quotas."""
