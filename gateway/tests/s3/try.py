"""An S3 server behind the gateway, used with a client that signs its requests.

The server (moto) checks the signatures. What is tried: objects written, read and deleted, in one
piece and in several, with conditions; stale and missing tickets; and a flood, in which holders of
all tokens so far go on writing while the lock changes hands. The bucket keeps every version of an
object, so what took effect, and in which order, is read from there.

`cargo xtask long s3` runs it, which takes a minute. It prints the writes by status, and fails
if one took effect after a newer holder's. To run it alone:

    cargo build -p lockd -p gateway
    python3 -m venv /tmp/s3 && /tmp/s3/bin/pip install -r gateway/tests/s3/requirements.txt
    /tmp/s3/bin/python gateway/tests/s3/try.py

LOCKD and GATEWAY may name other programs than those in `target/debug`.
"""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import threading

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

LOCKD = os.environ.get("LOCKD", "target/debug/lockd")
GATEWAY = os.environ.get("GATEWAY", "target/debug/gateway")
HOLDERS = int(os.environ.get("HOLDERS", "40"))
WRITERS = 4
REGION = "us-east-1"


def free_port():
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        return one.getsockname()[1]


def started(command, says, **options):
    """A process, once it has printed a line with this in it; and that line, and those before."""
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options)
    lines = []
    for line in process.stdout:
        lines.append(line)
        if says in line:
            return process, "".join(lines)
    sys.exit(f"{command[0]} ended: {''.join(lines)}")


def client(url, key, secret):
    """`ticket` is sent with each request, put there after it was signed: the gateway takes it out."""
    config = Config(s3={"addressing_style": "path"}, retries={"max_attempts": 1})
    s3 = boto3.client(
        "s3",
        endpoint_url=url,
        region_name=REGION,
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        config=config,
    )
    s3.ticket = None

    def show(request, **_):
        if s3.ticket:
            request.headers["Fencing-Token"] = s3.ticket

    s3.meta.events.register("before-send.s3", show)
    return s3


def make_user(url):
    """The server checks signatures after its first four calls, which make a user and a bucket."""
    first = dict(
        endpoint_url=url, region_name=REGION, aws_access_key_id="x", aws_secret_access_key="x"
    )
    iam = boto3.client("iam", **first)
    iam.create_user(UserName="app")
    everything = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [everything]})
    iam.put_user_policy(UserName="app", PolicyName="all", PolicyDocument=policy)
    key = iam.create_access_key(UserName="app")["AccessKey"]
    boto3.client("s3", **first).create_bucket(Bucket="shop")
    return key["AccessKeyId"], key["SecretAccessKey"]


def status(call, **arguments):
    try:
        return call(Bucket="shop", **arguments)["ResponseMetadata"]["HTTPStatusCode"]
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def expect(what, found, wanted):
    print(f"{what}: {found}")
    if found != wanted:
        sys.exit(f"{what}: {found!r} is not {wanted!r}")


def objects(s3, wrong, ticket):
    one = {"Key": "orders/1"}
    expect("a write without a ticket", status(s3.put_object, **one, Body=b"one"), 428)
    s3.ticket = wrong.ticket = ticket("orders/1")
    expect("a write with a ticket", status(s3.put_object, **one, Body=b"one"), 200)
    expect("with a wrong signature", status(wrong.put_object, **one, Body=b"bad"), 403)
    expect("to another object", status(s3.put_object, Key="orders/2", Body=b"one"), 428)
    found = s3.get_object(Bucket="shop", **one)
    expect("it is read", found["Body"].read(), b"one")
    tag = found["ETag"]
    expect("If-Match, wrong", status(s3.put_object, **one, Body=b"x", IfMatch='"x"'), 412)
    expect("If-Match", status(s3.put_object, **one, Body=b"two", IfMatch=tag), 200)
    expect("If-None-Match", status(s3.put_object, **one, Body=b"x", IfNoneMatch="*"), 412)
    upload = s3.create_multipart_upload(Bucket="shop", **one)["UploadId"]
    parts = []
    for number, body in enumerate([b"a" * (5 << 20), b"b" * 1000], 1):
        part = dict(PartNumber=number)
        done = s3.upload_part(Bucket="shop", **one, UploadId=upload, Body=body, **part)
        parts.append({"ETag": done["ETag"], **part})
    whole = {"MultipartUpload": {"Parts": parts}}
    done = status(s3.complete_multipart_upload, **one, UploadId=upload, **whole)
    expect("an upload in parts", done, 200)
    length = s3.head_object(Bucket="shop", **one)["ContentLength"]
    expect("its length", length, (5 << 20) + 1000)
    older, s3.ticket = s3.ticket, ticket("orders/1")
    expect("the next holder deletes it", status(s3.delete_object, **one), 204)
    s3.ticket = older
    expect("the last one writes late", status(s3.put_object, **one, Body=b"late"), 412)


def flood(new_client, ticket, direct):
    """Everybody who ever held the lock goes on writing. Each object says under which number."""
    direct.put_bucket_versioning(Bucket="shop", VersioningConfiguration={"Status": "Enabled"})
    tickets, over = [ticket("orders/7")], threading.Event()
    counts = {200: 0, 412: 0}
    counting = threading.Lock()

    def write(s3, number):
        s3.ticket = tickets[number]
        done = status(s3.put_object, Key="orders/7", Body=str(number).encode())
        with counting:
            counts[done] = counts.get(done, 0) + 1
        return done

    def keep_writing(seed):
        s3 = new_client()
        while not over.is_set():
            seed = seed * 48271 % 0x7FFFFFFF
            write(s3, len(tickets) - 1 - seed % min(len(tickets), 5))

    writers = [threading.Thread(target=keep_writing, args=(n + 1,)) for n in range(WRITERS)]
    for writer in writers:
        writer.start()
    holder = new_client()
    for _ in range(HOLDERS):
        tickets.append(ticket("orders/7"))
        number = len(tickets) - 1
        done = write(holder, number)
        if done != 200:
            sys.exit(f"holder {number}, the newest, was refused: {done}")
    over.set()
    for writer in writers:
        writer.join()
    pages = direct.get_paginator("list_object_versions").paginate(Bucket="shop", Prefix="orders/7")
    versions = [version["VersionId"] for page in pages for version in page["Versions"]]
    effects = []
    for version in reversed(versions):
        found = direct.get_object(Bucket="shop", Key="orders/7", VersionId=version)
        effects.append(int(found["Body"].read()))
    stale = sum(1 for before, after in zip(effects, effects[1:]) if after < before)
    print(f"{sum(counts.values())} writes by {len(tickets)} holders: {counts}")
    expect("effects", len(effects), counts[200])
    expect("effects behind a newer holder's", stale, 0)


def serve(port):
    """One request at a time: otherwise it would now and then forget one of two versions."""
    from moto.server import DomainDispatcherApplication, create_backend_app
    from werkzeug.serving import run_simple

    run_simple("127.0.0.1", port, DomainDispatcherApplication(create_backend_app), threaded=False)


def main():
    with tempfile.TemporaryDirectory() as directory:
        processes = []
        try:
            run(directory, processes)
        finally:
            for process in reversed(processes):
                process.terminate()
                process.wait()


def run(directory, processes):
    port, own = free_port(), free_port()
    server = [sys.executable, __file__, "serve", str(port)]
    environment = {**os.environ, "INITIAL_NO_AUTH_ACTION_COUNT": "4", "PYTHONUNBUFFERED": "1"}
    process, _ = started(server, "Running on", env=environment, stderr=subprocess.STDOUT)
    processes.append(process)
    threading.Thread(target=process.stdout.read, daemon=True).start()
    quiet = {**os.environ, "RUST_LOG": "error"}
    dev = [LOCKD, "dev", "--dir", f"{directory}/cell"]
    process, said = started(dev, "ready", env=quiet)
    processes.append(process)
    cell = re.search(r"\S+\.toml", said)[0]
    quiet["LOCKD_CONFIG"] = cell
    with open(f"{directory}/gateway.toml", "w") as file:
        file.write(f"""
listen = "127.0.0.1:{own}"

[http]
url = "http://127.0.0.1:{port}"
hosts = ["127.0.0.1:{own}"]     # signed by clients
lock = "gateways/s3"
settle = "1s"

[[guard]]
path = "/shop/orders/{{id}}"
lock = "orders/{{id}}"

[cell]
client_config = "{cell}"
""")
    gateway = [GATEWAY, "serve", "--config", f"{directory}/gateway.toml"]
    processes.append(started(gateway, "listening", env=quiet)[0])

    def ticket(lock):
        command = [LOCKD, "lock", lock, "--", "printenv", "LOCKD_TICKET"]
        return subprocess.check_output(command, env=quiet, text=True).strip()

    direct, through = (f"http://127.0.0.1:{one}" for one in (port, own))
    key, secret = make_user(direct)
    s3 = client(through, key, secret)
    s3.ticket = ticket("orders/0")
    while status(s3.put_object, Key="orders/0", Body=b"") == 503:
        pass
    s3.ticket = None
    objects(s3, client(through, key, "wrong"), ticket)
    flood(lambda: client(through, key, secret), ticket, client(direct, key, secret))


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        serve(int(sys.argv[2]))
    else:
        main()
