"""`nokv cache serve`: a cache of a volume's objects that machines share.

    client -> nginx (nginx.conf, access.js) -> filler -> bucket

The client's side is `nokv.objects.transfer.shared_cache`.
"""
