"""Servers that speak what clouds speak, on loopback: rclone's for S3, which
checks signatures, moto for how S3 encrypts, and Azurite for Azure's blobs.
Google's XML API is S3's, and without TLS no credentials are sent to it: rclone's
again, open to everybody."""

import base64
import email.utils
import hashlib
import hmac

import boto3
import requests

from servers import REPOSITORY, free_port, start_process
from waiting import await_that, relisting

RCLONE = REPOSITORY / ".venv" / "bin" / "rclone"
MOTO = REPOSITORY / ".venv" / "bin" / "moto_server"
AZURITE = REPOSITORY / "target" / "tools" / "azurite" / "node_modules" / ".bin" / "azurite-blob"


class Cloud:
    """A server, its folder, and what a schedule must say to reach it."""

    bucket = "backups"
    tls = None

    def __init__(self, directory):
        self.directory = directory
        self.port = free_port()
        self.address = f"http://127.0.0.1:{self.port}"
        (directory / "data" / self.bucket).mkdir(parents=True)
        self.process = None

    def start(self):
        with (self.directory / "server.log").open("ab") as log:
            self.process = start_process([str(part) for part in self.command()], log)
        await_that(f"{type(self).__name__} to answer", self.answers)
        return self

    @property
    def verify(self):
        """What `requests` checks certificates with."""
        return str(self.tls.certificate) if self.tls else True

    def answers(self):
        try:
            return requests.get(self.address, timeout=5, verify=self.verify).status_code > 0
        except requests.ConnectionError:
            return False

    def stop(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


class S3(Cloud):
    key_id, secret = "AKIDFORTESTS", "the-secret-of-s3"

    def command(self):
        options = ["--addr", f"127.0.0.1:{self.port}", "--auth-key", f"{self.key_id},{self.secret}"]
        return [RCLONE, "serve", "s3", *options, self.directory / "data"]

    def place(self):
        return {
            "storage_type": "aws-s3",
            "path_prefix": "of/holdfast",
            "aws_s3_bucket": self.bucket,
            "aws_s3_region": "eu-west-1",
            "aws_s3_endpoint": f"127.0.0.1:{self.port}",
            "aws_s3_disable_tls": True,
            "aws_s3_force_path_style": True,
            "aws_access_key_id": self.key_id,
            "aws_secret_access_key": self.secret,
        }

    @relisting
    def objects(self):
        """Name → content of all that is in the bucket's folder."""
        folder = self.directory / "data" / self.bucket / "of" / "holdfast"
        return {path.name: path.read_bytes() for path in folder.glob("*")}

    def put(self, name, content):
        folder = self.directory / "data" / self.bucket / "of" / "holdfast"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


class EncryptingS3(S3):
    """Takes any key, and remembers how each object is encrypted."""

    def command(self):
        return [MOTO, "-H", "127.0.0.1", "-p", self.port]

    def start(self):
        super().start()
        self.client = boto3.client(
            "s3",
            endpoint_url=self.address,
            region_name="eu-west-1",
            aws_access_key_id=self.key_id,
            aws_secret_access_key=self.secret,
        )
        place = {"LocationConstraint": "eu-west-1"}
        self.client.create_bucket(Bucket=self.bucket, CreateBucketConfiguration=place)
        return self

    def head(self, url):
        """What it says of the object of this URL."""
        key = url.removeprefix(f"{self.address}/{self.bucket}/")
        return self.client.head_object(Bucket=self.bucket, Key=key)


class Google(S3):
    def command(self):
        return [RCLONE, "serve", "s3", "--addr", f"127.0.0.1:{self.port}", self.directory / "data"]

    def place(self):
        return {
            "storage_type": "google-gcs",
            "path_prefix": "of/holdfast/",
            "google_gcs_bucket": self.bucket,
            "google_endpoint": self.address,
            "google_disable_tls": True,
        }


class Azure(Cloud):
    account = "devstoreaccount1"
    # Azurite's own, known to everybody.
    secret = (
        "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq"
        "/K1SZFPTOtr/KBHBeksoGMGw=="
    )

    def __init__(self, directory, tls=None):
        """With TLS it takes tokens, too."""
        super().__init__(directory)
        self.tls = tls
        if tls:
            self.address = f"https://127.0.0.1:{self.port}"

    def command(self):
        options = ["--blobHost", "127.0.0.1", "--blobPort", self.port, "--skipApiVersionCheck"]
        if self.tls:
            options += ["--oauth", "basic", "--cert", self.tls.certificate, "--key", self.tls.key]
        return [AZURITE, *options, "--location", self.directory / "data", "--silent"]

    def start(self):
        super().start()
        assert self.request("PUT", "", {"restype": "container"}).status_code == 201
        return self

    def place(self):
        return {
            "storage_type": "azure-blob",
            "path_prefix": "of/holdfast/",
            "azure_container_name": self.bucket,
            "azure_account_name": self.account,
            "azure_account_key": self.secret,
            "azure_endpoint": f"{self.address}/{self.account}",
        }

    def request(self, method, name, query=None, data=b"", **headers):
        """A request signed with the account's key."""
        query = query or {}
        path = f"/{self.account}/{self.bucket}" + (f"/{name}" if name else "")
        headers["x-ms-date"] = email.utils.formatdate(usegmt=True)
        headers["x-ms-version"] = "2021-10-04"
        signed = "".join(f"{key}:{headers[key]}\n" for key in sorted(headers))
        resource = f"/{self.account}{path}"
        resource += "".join(f"\n{key}:{query[key]}" for key in sorted(query))
        length = len(data) or ""
        text = f"{method}\n\n\n{length}\n\n\n\n\n\n\n\n\n{signed}{resource}"
        key = base64.b64decode(self.secret)
        signature = hmac.new(key, text.encode(), hashlib.sha256).digest()
        signature = base64.b64encode(signature).decode()
        headers["Authorization"] = f"SharedKey {self.account}:{signature}"
        return requests.request(
            method,
            f"{self.address}{path}",
            params=query,
            headers=headers,
            data=data,
            timeout=30,
            verify=self.verify,
        )

    def objects(self):
        listed = self.request("GET", "", {"restype": "container", "comp": "list"}).text
        names = [part.split("</Name>")[0] for part in listed.split("<Name>")[1:]]
        contents = {name: self.request("GET", name).content for name in names}
        return {name.rsplit("/", 1)[-1]: content for name, content in contents.items()}

    def put(self, name, content):
        blob = {"x-ms-blob-type": "BlockBlob"}
        answer = self.request("PUT", f"of/holdfast/{name}", data=content, **blob)
        assert answer.status_code == 201, answer.text
