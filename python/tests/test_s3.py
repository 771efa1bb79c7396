"""Backs a store up to an imitation of S3 on this machine. The server's tests cover the protocol more closely."""

import http.server
import os
import threading
import urllib.parse
from typing import Any
from unittest import mock

from support import Case

import strandline


class Bucket(http.server.BaseHTTPRequestHandler):
    """Serves the bucket `bucket` from the dictionary `objects` of its server."""

    server: Any

    def reply(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.end_headers()
        self.wfile.write(body)

    def key(self) -> str:
        return urllib.parse.unquote(self.path.removeprefix("/bucket/"))

    def listing(self, prefix: str) -> bytes:
        keys = [key for key in [*self.server.objects] if key.startswith(prefix)]
        names = {key.removeprefix(prefix).partition("/")[:2] for key in keys}
        entries = [
            f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
            if is_folder
            else f"<Contents><Key>{prefix}{name}</Key><Size>1</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for name, is_folder in sorted(names, key=lambda found: found[::-1])
        ]
        return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()

    def do_GET(self) -> None:
        query = urllib.parse.parse_qs(urllib.parse.urlsplit(self.path).query)
        found = self.listing(query.get("prefix", [""])[0]) if query else self.server.objects.get(self.key())
        self.reply(404 if found is None else 200, found or b"")

    def do_PUT(self) -> None:
        self.server.objects[self.key()] = self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.reply(200)

    def do_DELETE(self) -> None:
        self.server.objects.pop(self.key(), None)
        self.reply(204)

    def log_message(self, *arguments: Any) -> None:
        pass


class S3(Case):
    def test_a_backup_in_a_bucket_is_listed_verified_and_restored(self) -> None:
        server: Any = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Bucket)
        server.objects = {}
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)

        # With these settings and no others, the client contacts nothing but that server.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        environment.update(
            AWS_ENDPOINT_URL=f"http://127.0.0.1:{server.server_port}",
            AWS_ACCESS_KEY_ID="test",
            AWS_SECRET_ACCESS_KEY="test",
            AWS_REGION="test",
            NO_PROXY="127.0.0.1",
            no_proxy="127.0.0.1",
        )
        db, target, path = self.open(), "s3://bucket/orders", self.directory()
        db[b"key"] = b"value"
        with mock.patch.dict(os.environ, environment, clear=True):
            backup = db.backup(target)
            backups = strandline.Backups(target)
            self.assertEqual([backups.list()[0].name, backups.verify().problems], [backup.name, []])
            strandline.restore(target, path)

        self.assertTrue(server.objects)
        self.assertEqual(dict(self.open(path)), {b"key": b"value"})
