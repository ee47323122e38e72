"""Sinks to a real PostgreSQL."""

import base64
import contextlib
import json
import re
import subprocess

import far_ends
from nodes import DEVICES, GUIDE, equal, until

WAITING = "FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


def target(database, table=None, **more):
    return {"url": database.url, "password_file": "password", "table": table} | more


def rows(database, query):
    return json.loads(database.sql(f"SELECT json_agg(found) FROM ({query}) found") or "[]")


def holds_in_order(database, table, count):
    query = f"SELECT clientid, array_agg(payload::int ORDER BY seq) AS numbers FROM {table} GROUP BY 1"
    until(lambda: {row["clientid"]: row["numbers"] for row in rows(database, query)}, dict.fromkeys(DEVICES, list(range(count))))


@contextlib.contextmanager
def locked(database, table):
    with subprocess.Popen(database.psql(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as psql:
        print(f"BEGIN; LOCK {table}; SELECT 'locked';", file=psql.stdin, flush=True)
        equal(psql.stdout.readline(), "locked\n")
        yield


def test_the_table_keeps_awkward_text(nodes, database):
    device = "'); DROP TABLE awkward; -- \"$1\\"
    texts = ["", device, "a\r\n\\.\n\tb", "\\u0000", '{"a": "\\ud800"}', "null", "\ufeffgrüß 🚚\x01\uffff", "x" * 300_000]
    binaries = [b"a\0b", b"\xff\xfe", b"\xed\xa0\x80"]
    with nodes.sink("awkward", postgres=target(database, "public.awkward")) as sink:
        sink.publish(texts + binaries, [device])
        sink.drains()
    found = rows(database, "SELECT * FROM awkward WHERE timestamp BETWEEN now() - interval '1 hour' AND now() ORDER BY seq")
    equal([(row["payload"], row["payload_base64"]) for row in found],
          [(text, None) for text in texts] + [(None, base64.b64encode(one).decode()) for one in binaries])
    equal({(row["topic"], row["clientid"], row["username"], row["qos"], row["retain"]) for row in found},
          {(f"awkward/{device}", device, None, 1, False)})


def test_the_statement_of_the_guide_and_its_dead_letters(nodes, database):
    statement = re.search(r"```sql\n(.*?)```", (GUIDE / "sinks.md").read_text(encoding="utf-8"), re.DOTALL)[1]
    database.sql("CREATE TABLE readings (id text PRIMARY KEY, device text, at timestamptz,"
                 "celsius float8 CONSTRAINT cool CHECK (celsius < 99))")
    # The pause puts all four into one batch.
    with nodes.sink("readings", postgres=target(database, statement=statement), paused=True) as sink:
        sink.publish(['{"t": 1.5}', "garbage", '{"t": 200}', '{"t": 2}'])
        sink.ctl("resume")
        sink.drains(dead=2)
        equal(database.sql("SELECT device, celsius FROM readings ORDER BY 2"), "pump-0|1.5\npump-0|2")
        garbage, hot = sink.ctl("dead")["items"]
        assert "json" in garbage["reason"] and "cool" in hot["reason"], (garbage, hot)
        database.sql("ALTER TABLE readings DROP CONSTRAINT cool")
        sink.ctl("resend")
        until(lambda: database.sql("SELECT id FROM readings WHERE celsius = 200"), hot["id"])
        until(lambda: [letter["id"] for letter in sink.ctl("dead")["items"]], [garbage["id"]])


def test_mistakes_are_named_and_lose_nothing(nodes, database):
    database.sql("CREATE TABLE narrow (id text PRIMARY KEY)")
    mistakes = {
        "password authentication failed": target(database, "mended", password_file="wrong"),
        '"no_database"': target(database, "mended", url=database.url.replace("/fleet", "/no_database")),
        '"no_schema"': target(database, "no_schema.mended"),
        '"narrow"': target(database, "narrow"),
        "syntax error": target(database, statement="INSRT $1"),
    }
    with nodes.sink("mistakes", postgres=target(database, "mended")) as sink:
        for cause, mistake in mistakes.items():
            sink.set(postgres=mistake)
            sink.names(cause)
        sink.set(postgres=target(database, "mended"))
        sink.drains()
    equal(int(database.sql("SELECT count(*) FROM mended")), len(mistakes))


def test_postgres_with_tls(nodes, database):
    database.sql("CREATE TABLE links (ssl boolean)")
    statement = "INSERT INTO links SELECT ssl FROM pg_stat_ssl, jsonb_array_elements($1) WHERE pid = pg_backend_pid()"
    with nodes.sink("tls", postgres=target(database, statement=statement, tls={"ca": "other-ca.pem"})) as sink:
        sink.names("certificate")
        sink.set(postgres=target(database, statement=statement, tls={"ca": "ca.pem"}))
        until(lambda: database.sql("SELECT bool_and(ssl) FROM links"), "t")


def test_pgbouncer_in_transaction_mode(nodes, database):
    with far_ends.pgbouncer(database) as pool, nodes.sink("pooled", postgres=target(pool, "pooled"), batch_max_messages=2) as sink:
        sink.ctl("test")
        sink.publish(range(10), DEVICES)
        sink.drains()
        holds_in_order(database, "pooled", 10)
    # A repeat would hide this error.
    assert "prepared statement" not in database.log.read_text(errors="replace"), database.log_tail()


def test_a_locked_table_piles_up_no_backends(nodes, database):
    with nodes.sink("locked", postgres=target(database, "locked"), lanes=1) as sink:
        sink.ctl("test")
        sink.set(timeout_ms=1000)
        attempts = set()

        def has_tried_often():
            waiting = database.sql(f"SELECT pid, query_start {WAITING}").splitlines()
            attempts.update(waiting)
            # One that is being cancelled may overlap with the next.
            assert len(waiting) <= 2, waiting
            return len(attempts) >= 4

        with locked(database, "locked"):
            sink.publish(range(2), DEVICES)
            until(has_tried_often, True)
            sink.becomes(lambda state: state["state"] == "down")
        sink.drains()
    holds_in_order(database, "locked", 2)


def test_a_restart_and_a_kill_lose_and_double_no_row(nodes, database):
    with nodes.sink("faults", postgres=target(database, "faults"), batch_max_messages=4) as sink:
        sink.ctl("test")
        sink.publish(range(5), DEVICES)
        with locked(database, "faults"):
            sink.publish(range(5, 10), DEVICES)
            until(lambda: database.sql(f"SELECT count(*) > 0 {WAITING}"), "t")
            database.crash()
        sink.publish(range(10, 15), DEVICES)
        database.start_again()
        sink.drains()
        # The server commits the batches of the dead node, and the other nodes repeat them.
        with locked(database, "faults"):
            sink.publish(range(15, 20), DEVICES)
            until(lambda: database.sql(f"SELECT count(*) > 0 {WAITING}"), "t")
            nodes.kill_first()
        until(lambda: [node["state"] for node in nodes.ctl("nodes")["items"]].count("down"), 1)
        sink.publish(range(20, 25), DEVICES)
        sink.drains()
    holds_in_order(database, "faults", 25)
