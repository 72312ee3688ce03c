"""Key services on loopback. Each yields a `seal` stanza with an explicit endpoint and
credentials, the server's environment, and a function that rotates the key."""

import base64
import contextlib
import json
import os
import pathlib
from collections.abc import Callable, Iterator
from typing import Any

import boto3
from clouds import MOTO, Cloud
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from identities import NOT_FOUND, Account, Asked, Double, decoded, encoded, sign_in_of_azure

Service = Iterator[tuple[str, dict[str, str], Callable[[], Any]]]


def stanza(kind: str, **parameters: Any) -> str:
    lines = "".join(f"  {key} = {json.dumps(value)}\n" for key, value in parameters.items())
    return f'seal "{kind}" {{\n{lines}}}\n'


class Moto(Cloud):
    def command(self) -> list[Any]:
        return [MOTO, "-H", "127.0.0.1", "-p", self.port]


@contextlib.contextmanager
def awskms(directory: pathlib.Path) -> Service:
    moto = Moto(directory / "moto").start()
    try:
        keys = {"aws_access_key_id": "AKID", "aws_secret_access_key": "secret"}
        kms = boto3.client("kms", "eu-west-1", endpoint_url=moto.address, **keys)

        def alias() -> dict[str, str]:
            key = kms.create_key()["KeyMetadata"]["KeyId"]
            return {"AliasName": "alias/seal", "TargetKeyId": key}

        def rotate() -> None:
            kms.delete_alias(AliasName="alias/seal")
            kms.create_alias(**alias())

        kms.create_alias(**alias())
        account = {"region": "eu-west-1", "access_key": "AKID", "secret_key": "secret"}
        environment = {"VAULT_AWSKMS_SEAL_KEY_ID": "alias/seal", "AWS_KMS_ENDPOINT": moto.address}
        yield stanza("awskms", endpoint=moto.address, **account), environment, rotate
    finally:
        moto.stop()


@contextlib.contextmanager
def gcpckms(directory: pathlib.Path) -> Service:
    name = "projects/p/locations/global/keyRings/r/cryptoKeys/k"
    account, plaintexts, versions = Account(), {}, [1]

    def answer(asked: Asked) -> tuple[int, Any]:
        if asked.path == "/token":
            claims = json.loads(decoded(asked.form()["assertion"].split(".")[1]))
            return 200, {"access_token": claims["scope"]}
        if asked.headers.get("authorization") != "Bearer https://www.googleapis.com/auth/cloudkms":
            return 403, {"error": {"status": "PERMISSION_DENIED"}}
        body = json.loads(asked.body)
        if asked.path == f"/v1/{name}:encrypt":
            ciphertext = base64.b64encode(os.urandom(80)).decode()
            plaintexts[ciphertext] = body["plaintext"]
            version = f"{name}/cryptoKeyVersions/{versions[-1]}"
            return 200, {"name": version, "ciphertext": ciphertext}
        if asked.path == f"/v1/{name}:decrypt":
            return 200, {"plaintext": plaintexts[body["ciphertext"]]}
        return NOT_FOUND

    with Double(answer) as server:
        file = directory / "account.json"
        token_uri = f"{server.address}/token"
        file.write_text(json.dumps({**json.loads(account.key), "token_uri": token_uri}))
        key = {"project": "p", "region": "global", "key_ring": "r", "crypto_key": "k"}
        environment = {"GOOGLE_CREDENTIALS": str(file), "GCE_METADATA_HOST": server.host}
        seal = stanza("gcpckms", endpoint=server.address, **key)
        yield seal, environment, lambda: versions.append(2)


@contextlib.contextmanager
def azurekeyvault(_: pathlib.Path) -> Service:
    oaep = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)
    keys = []

    def rotate() -> None:
        keys.append(rsa.generate_private_key(65537, 2048))

    def answer(asked: Asked) -> tuple[int, Any]:
        if not asked.path.startswith("/keys/"):
            assert asked.form()["scope"] == "https://vault.azure.net/.default"
            return sign_in_of_azure(asked)
        body = json.loads(asked.body)
        assert asked.headers["authorization"].startswith("Bearer ey")
        assert body["alg"] == "RSA-OAEP-256" and "api-version" in asked.query
        match asked.path.split("/")[2:]:
            case ["k", "wrapkey"]:
                version = len(keys) - 1
                value = keys[-1].public_key().encrypt(decoded(body["value"]), oaep)
            case ["k", version, "unwrapkey"]:
                value = keys[int(version)].decrypt(decoded(body["value"]), oaep)
            case _:
                return NOT_FOUND
        return 200, {"kid": f"{server.address}/keys/k/{version}", "value": encoded(value)}

    rotate()
    with Double(answer) as server:
        environment = {
            "AZURE_AUTHORITY_HOST": server.address,
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": server.address,
            "AZURE_TENANT_ID": "tenant",
            "AZURE_CLIENT_ID": "application",
            "AZURE_CLIENT_SECRET": "secret-of-it",
        }
        seal = stanza("azurekeyvault", endpoint=server.address, vault_name="v", key_name="k")
        yield seal, environment, rotate
