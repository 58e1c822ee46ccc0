"""Microsoft's emulator of Azure Blob Storage, on loopback."""

import base64
import hmac
import secrets
import urllib.request
from urllib.parse import urlencode

from nokv.testing.programs import need_node, program
from nokv.testing.s3server import S3Server

ACCOUNT = "nokvtests"


class Azurite(S3Server):
    """Only the handling of its process is that of an S3 server."""

    def __init__(self, directory):
        key = base64.b64encode(secrets.token_bytes(64)).decode()
        super().__init__(directory, keys=(ACCOUNT, key))

    @property
    def url(self):
        return f"{self.endpoint}/{ACCOUNT}"

    @property
    def environment(self):
        # Without a key, obstore would ask the cloud's metadata service for an identity.
        return {"AZURE_STORAGE_KEY": self.secret_key, "AZURE_MSI_ENDPOINT": self.endpoint}

    def signature(self):
        """Return a shared access signature for the account."""
        fields = {"sp": "rwdlc", "ss": "b", "srt": "sco", "st": "", "se": "2100-01-01"}
        fields |= {"sip": "", "spr": "", "sv": "2019-12-12"}
        text = "\n".join([ACCOUNT, *fields.values(), ""]).encode()
        signed = hmac.digest(base64.b64decode(self.secret_key), text, "sha256")
        fields["sig"] = base64.b64encode(signed)
        return urlencode({name: one for name, one in fields.items() if one})

    def new_container(self):
        name = f"container-{secrets.token_hex(6)}"
        url = f"{self.url}/{name}?restype=container&{self.signature()}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(urllib.request.Request(url, method="PUT"), timeout=60).close()
        return name

    def _command(self):
        need_node()
        options = "--disableTelemetry --inMemoryPersistence --skipApiVersionCheck --silent"
        address = f"--blobHost 127.0.0.1 --blobPort {self._port}"
        return [str(program("azurite")), *options.split(), *address.split()]

    def _variables(self):
        return {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{self.secret_key}"}

    def _is_ready(self, printed):
        return b"successfully listens" in printed
