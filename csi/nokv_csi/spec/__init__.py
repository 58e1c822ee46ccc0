"""The messages of the Container Storage Interface v1.13.0. `make csi-spec` generates them.

They come from csi.proto in https://github.com/container-storage-interface/spec, by the Container
Storage Interface Authors, under the Apache License 2.0.
"""
