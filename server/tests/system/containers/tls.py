"""Follows the guide to TLS with redis-cli, redis-py and node-redis, which keep their default checks."""

import os
import ssl
import sys
from pathlib import Path

from sandbox import guide, retry, sh, start


def check():
    assert ssl.create_default_context().verify_flags & ssl.VERIFY_X509_STRICT, "this check needs Python 3.13"
    generate, settings = guide("security.md", "Encrypt client connections")
    shell, python, javascript = guide("security.md", "Connect with TLS")
    [openssl] = guide("security.md", "Use your own authority")
    issue, connect = guide("security.md", "Require client certificates")
    programs = {f"{sys.executable} -": python, "node -": javascript}

    Path("strandline.toml").write_text(settings)
    Path("hosts").write_text("127.0.0.1 localhost db1 impostor\n")
    sh("mount --bind hosts /etc/hosts")
    os.environ.update(dict.fromkeys(("PASSWORD", "STRANDLINE_REQUIREPASS", "REDISCLI_AUTH"), "tide"))

    for issuer, script in (("openssl", openssl), ("cluster certificates", generate)):
        sh(f"rm -rf certificates\n{script}")
        server = start("strandline serve strandline.toml")
        retry(shell, "PONG")
        for interpreter, program in programs.items():
            assert sh(interpreter, program) in ("True", "PONG")
            assert "match" in sh(f"! {interpreter} 2>&1", program.replace("db1", "impostor"))
        server.terminate()
        server.wait()
        print(f"tls: all clients accept the certificate of `{issuer}`, and the libraries refuse it for another host")

    sh(issue)
    start("strandline serve strandline.toml --tls-auth-clients yes --tls-ca-cert-file trusted.pem")
    retry(connect, "PONG")
    assert "PONG" not in sh(f"! {shell.splitlines()[0]}")
    print("tls: the server requires a client's certificate")
