"""A mail queue. Requests fill it without a lock, and one job at a time drains it."""

import argparse
import os
import sys

from sqlalchemy import create_engine, text

import lockd

locks = lockd.Client()
engine = lockd.fence(create_engine(os.environ["DATABASE_URL"]))


@lockd.without_locks
def create_table() -> None:
    with engine.begin() as db:
        db.execute(text("CREATE TABLE outbox (id serial, recipient text, sent_by text)"))


@lockd.without_locks
def enqueue(recipient: str) -> None:
    with engine.begin() as db:
        db.execute(text("INSERT INTO outbox (recipient) VALUES (:to)"), {"to": recipient})


def send_queued(worker: str, *, asks: bool) -> None:
    """Send each mail in a transaction of its own. This function knows nothing of lockd."""
    queued = text("SELECT id, recipient FROM outbox WHERE sent_by IS NULL ORDER BY id LIMIT 1")
    mark = text("UPDATE outbox SET sent_by = :worker WHERE id = :id")
    with engine.connect() as db:
        while mail := db.execute(queued).first():
            db.execute(mark, {"worker": worker, "id": mail.id})
            print(f"{worker} sends to {mail.recipient}", flush=True)
            if asks:
                input()
            db.commit()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["create", "enqueue", "send"])
    parser.add_argument("name", nargs="?", default="anonymous", help="the recipient or the worker")
    parser.add_argument("--ask", action="store_true", help="wait for Enter before each commit")
    arguments = parser.parse_args()
    if arguments.command == "create":
        create_table()
    elif arguments.command == "enqueue":
        enqueue(arguments.name)
    else:
        is_sent = False
        try:
            with locks.lock("send-mail"):
                send_queued(arguments.name, asks=arguments.ask)
                is_sent = True
        except lockd.LockLost as error:
            if not is_sent:
                sys.exit(f"stopped: {error}")
            # The fenced commits stand, so the job has succeeded.
            print(f"sent, but the release failed: {error}", file=sys.stderr)


if __name__ == "__main__":
    main()
