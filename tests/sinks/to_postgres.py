"""Sinks to a real PostgreSQL."""

import base64
import contextlib
import json
import socket
import subprocess

import far_ends
from nodes import DEVICES, equal, examples, until

WAITING = "FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


def target(database, table=None, **more):
    return {"url": database.url, "password_file": "password", "table": table} | more


def rows(database, query):
    return json.loads(database.sql(f"SELECT json_agg(found) FROM ({query}) found") or "[]")


def holds_in_order(database, table, count):
    query = f"SELECT clientid, array_agg(payload::int ORDER BY seq) AS numbers FROM {table} GROUP BY 1"
    until(lambda: {row["clientid"]: row["numbers"] for row in rows(database, query)}, dict.fromkeys(DEVICES, list(range(count))))


@contextlib.contextmanager
def locked(database, table, statement="LOCK {}"):
    with subprocess.Popen(database.psql(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as psql:
        print(f"BEGIN; {statement.format(table)}; SELECT 'locked';", file=psql.stdin, flush=True)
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
    table, statement = examples("sql")
    database.sql(f"{table}; ALTER TABLE readings ADD CONSTRAINT cool CHECK (celsius < 99)")
    # The pause puts all into one batch.
    with nodes.sink("readings", postgres=target(database, statement=statement), paused=True) as sink:
        sink.publish(['{"t": 1.5}', "garbage", '{"t": 200}', b'{"t": 2}\0'])
        sink.ctl("resume")
        sink.drains(dead=2)
        equal(database.sql("SELECT device, celsius FROM readings ORDER BY 2"), "pump-0|1.5\npump-0|2")
        garbage, hot = sink.ctl("dead")["items"]
        assert "json" in garbage["reason"] and "cool" in hot["reason"], (garbage, hot)
        database.sql("ALTER TABLE readings DROP CONSTRAINT cool")
        sink.ctl("resend")
        until(lambda: database.sql("SELECT id FROM readings WHERE celsius = 200"), hot["id"])
        until(lambda: [letter["id"] for letter in sink.ctl("dead")["items"]], [garbage["id"]])
        payloads = [b"{}", b'{"t": "nan"}', *(b'{"t": %d}' % number for number in range(200))]
        sink.burst("fast", [(f"readings/{at % 50}", payload) for at, payload in enumerate(payloads)])
        sink.drains(dead=3, delivered=203)
    equal(database.sql("SELECT count(DISTINCT at), count(DISTINCT topic) FROM readings WHERE device = 'fast'"), "200|50")


def test_a_reading_for_which_a_trigger_raises_becomes_a_dead_letter(nodes, database):
    with nodes.sink("raising", postgres=target(database, "raising")) as sink:
        sink.ctl("test")
        sink.ctl("pause")
        database.sql("CREATE FUNCTION judge() RETURNS trigger LANGUAGE plpgsql AS "
                     "$$ BEGIN IF NEW.payload = '7' THEN RAISE 'not seven'; END IF; RETURN NEW; END $$;"
                     "CREATE TRIGGER judge BEFORE INSERT ON raising FOR EACH ROW EXECUTE FUNCTION judge()")
        sink.publish(range(10))
        sink.ctl("resume")
        sink.drains(dead=1, delivered=9)
        assert "not seven" in sink.ctl("dead")["items"][0]["reason"]
    equal(database.sql("SELECT string_agg(payload, '' ORDER BY seq) FROM raising"), "012345689")


def test_a_procedure_that_commits_and_a_locked_row_make_no_dead_letter(nodes, database):
    database.sql("CREATE TABLE latest (device text PRIMARY KEY, value text); INSERT INTO latest VALUES ('pump-0', '');"
                 "CREATE PROCEDURE keep(records jsonb) LANGUAGE plpgsql AS $$ DECLARE one jsonb; BEGIN "
                 "FOR one IN SELECT jsonb_array_elements(records) LOOP SET LOCAL lock_timeout = 20; "
                 "INSERT INTO latest VALUES (one ->> 'clientid', one ->> 'payload') "
                 "ON CONFLICT (device) DO UPDATE SET value = excluded.value; COMMIT; END LOOP; END $$")
    with nodes.sink("latest", postgres=target(database, statement="CALL keep($1)")) as sink:
        with locked(database, "latest", "UPDATE {} SET value = ''"):
            sink.publish([1], DEVICES)
            sink.becomes(lambda state: "55P03" in str(state["error"]) and state["delivered"])
        sink.drains(delivered=len(DEVICES))
    equal(database.sql("SELECT count(*) FROM latest WHERE value = '1'"), str(len(DEVICES)))


def test_a_procedure_may_end_with_a_commit(nodes, database):
    database.sql("CREATE TABLE whole (one jsonb); CREATE PROCEDURE keep_whole(records jsonb) LANGUAGE plpgsql AS "
                 "$$ BEGIN INSERT INTO whole SELECT jsonb_array_elements(records); COMMIT; END $$")
    with nodes.sink("whole", postgres=target(database, statement="CALL keep_whole($1)")) as sink:
        sink.ctl("test")
        sink.publish([1], DEVICES)
        sink.drains(delivered=len(DEVICES))
    equal(database.sql("SELECT count(*) FROM whole"), str(len(DEVICES)))


def test_a_procedure_that_commits_waits_only_if_nothing_can_make_its_rows_safe(nodes, _):
    with far_ends.postgres() as database:
        database.as_admin("\\c fleet", "REVOKE ALL ON FUNCTION pg_logical_emit_message(boolean, text, text), lo_create(oid) FROM PUBLIC")
        database.sql("CREATE TABLE whole (one jsonb); CREATE PROCEDURE keep_whole(records jsonb) LANGUAGE plpgsql AS "
                     "$$ BEGIN INSERT INTO whole SELECT jsonb_array_elements(records); COMMIT; END $$;"
                     "ALTER ROLE flotte SET synchronous_commit = off")
        with nodes.sink("unsafe", postgres=target(database, statement="CALL keep_whole($1)")) as sink:
            sink.publish([1], DEVICES)
            sink.becomes(lambda state: "synchronous_commit = on" in str(state["error"]))
            equal(database.sql("SELECT count(*) FROM whole"), "0")
            database.sql("ALTER ROLE flotte SET synchronous_commit = on")
            sink.drains(delivered=len(DEVICES))


def test_the_commit_of_the_rows_itself_waits_for_the_disk(nodes, _):
    """A pooler hides a crash between two transactions, and keeps no setting of a session."""
    statement = "INSERT INTO synced (id) SELECT one ->> 'id' FROM jsonb_array_elements($1) one"
    with far_ends.postgres() as database, far_ends.pgbouncer(database) as pool:
        database.as_admin("ALTER SYSTEM SET synchronous_commit = off", "SELECT pg_reload_conf()")
        # The trigger also takes back what a sink has set for its session.
        database.sql("CREATE TABLE synced (id text PRIMARY KEY, topic text, clientid text, username text, qos smallint, retain boolean, "
                     "timestamp timestamptz, payload text, payload_base64 text, properties jsonb); CREATE TABLE commits (setting text);"
                     "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
                     "INSERT INTO commits VALUES (current_setting('synchronous_commit')); RESET synchronous_commit; RETURN NULL; END $$;"
                     "CREATE CONSTRAINT TRIGGER note AFTER INSERT ON synced INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()")
        until(lambda: pool.sql("SHOW synchronous_commit"), "off")
        for right in ("GRANT ALL ON FUNCTION {} TO PUBLIC", "REVOKE ALL ON FUNCTION {} FROM PUBLIC"):
            database.as_admin("\\c fleet", right.format("pg_logical_emit_message(boolean, text, text)"))
            for how in ({"statement": statement}, {"table": "synced"}):
                with nodes.sink("synced", postgres=target(pool, **how), batch_max_messages=1) as sink:
                    sink.publish(range(5), DEVICES)
                    sink.drains()
        equal(database.sql("SELECT setting, count(*) FROM commits GROUP BY 1"), f"on|{4 * 5 * len(DEVICES)}")


def test_a_read_only_host_is_left_when_a_function_first_writes(nodes, database):
    schema = ("CREATE TABLE looped (one jsonb); CREATE FUNCTION keep_each(records jsonb) RETURNS void LANGUAGE plpgsql AS "
              "$$ DECLARE one jsonb; BEGIN FOR one IN SELECT jsonb_array_elements(records) LOOP "
              "INSERT INTO looped VALUES (one); END LOOP; END $$")
    with far_ends.postgres() as reader:
        reader.sql(schema)
        database.sql(schema)
        reader.as_admin("ALTER DATABASE fleet SET default_transaction_read_only = on")
        url = f"postgresql://flotte@127.0.0.1:{reader.port},127.0.0.1:{database.port}/fleet"
        with nodes.sink("looped", postgres=target(database, statement="SELECT keep_each($1)", url=url)) as sink:
            sink.publish([1], DEVICES)
            sink.drains(delivered=len(DEVICES))
    equal(database.sql("SELECT count(*) FROM looped"), str(len(DEVICES)))


def test_a_batch_is_delivered_only_when_the_synchronous_standby_has_it(nodes, _):
    fail_over(nodes, table="kept")
    fail_over(nodes, statement="CALL keep_ids($1)")
    fail_over(nodes, revoked="pg_logical_emit_message(boolean, text, text)", statement="CALL keep_ids($1)")
    fail_over(nodes, statement="INSERT INTO ids SELECT one ->> 'id' FROM jsonb_array_elements($1) one ON CONFLICT DO NOTHING")


def fail_over(nodes, revoked=None, **how):
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with far_ends.postgres() as primary, contextlib.ExitStack() as sinks:
        if revoked:
            primary.as_admin("\\c fleet", f"REVOKE ALL ON FUNCTION {revoked} FROM PUBLIC")
        sink = sinks.enter_context(nodes.sink("standby", postgres=target(primary, **how), lanes=1))
        primary.sql("CREATE TABLE ids (id text PRIMARY KEY); CREATE PROCEDURE keep_ids(records jsonb) LANGUAGE plpgsql AS $$ BEGIN "
                    "INSERT INTO ids SELECT one ->> 'id' FROM jsonb_array_elements(records) one ON CONFLICT DO NOTHING; COMMIT; END $$")
        sink.ctl("test")
        primary.sql("ALTER ROLE flotte SET synchronous_commit = off")
        with far_ends.standby(primary) as standby:
            sink.set(timeout_ms=1000)
            attempts = set()

            def has_repeated():
                attempts.update(primary.sql(f"SELECT pid {waiting}").split())
                return len(attempts) >= 2

            sink.publish(range(5), DEVICES[:1])
            until(has_repeated, True)
            # The server answers a cancelled wait with a success.
            sink.set(timeout_ms=60_000)
            until(lambda: primary.sql(f"SELECT pg_cancel_backend(pid) {waiting}") and "standby" in str(sink.ctl("show")["error"]), True)
            equal(sink.ctl("show")["delivered"], 0)
            primary.crash()
            standby.serve()
            sink.set(postgres=target(standby, **how))
            sink.drains(delivered=5)
            equal(standby.sql(f"SELECT count(*) FROM {how.get('table', 'ids')}"), "5")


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


def test_verify_ca_checks_the_authority_but_not_the_name(nodes, database):
    url = database.url.replace("127.0.0.1", "db.invalid") + "?hostaddr=127.0.0.1&sslmode="
    with nodes.sink("cloud", postgres=target(database, "cloud", url=url + "require", tls={"ca": "ca.pem"})) as sink:
        sink.names("certificate")
        sink.set(postgres=target(database, "cloud", url=url + "verify-ca&sslrootcert=other-ca.pem"))
        sink.names("certificate")
        sink.set(postgres=target(database, "cloud", url=url + "verify-ca&sslrootcert=ca.pem"))
        sink.drains(delivered=2)


def test_a_silent_host_and_a_read_only_one_are_passed_over(nodes, database):
    with socket.create_server(("127.0.0.1", 0), backlog=64) as silent, far_ends.postgres() as reader:
        reader.as_admin("ALTER DATABASE fleet SET default_transaction_read_only = on")
        hosts = ",".join(f"127.0.0.1:{port}" for port in (silent.getsockname()[1], reader.port, database.port))
        url = f"postgresql://flotte@{hosts}/fleet?target_session_attrs=primary&connect_timeout=1"
        with nodes.sink("hosts", postgres=target(database, "hosts", url=url)) as sink:
            sink.publish(range(3), DEVICES)
            sink.drains()
    holds_in_order(database, "hosts", 3)


def test_more_lanes_than_connections(nodes, _):
    names = ["first", "second", "third"]
    with far_ends.postgres() as small, contextlib.ExitStack() as stack:
        small.as_admin("ALTER USER flotte CONNECTION LIMIT 12")
        sinks = [stack.enter_context(nodes.sink(name, postgres=target(small, name), paused=True)) for name in names]
        devices = [f"meter-{number}" for number in range(40)]
        for sink in sinks:
            sink.publish(range(4), devices)
        for sink in sinks:
            sink.ctl("resume")
        for sink in sinks:
            sink.drains(delivered=4 * len(devices))
        assert "too many connections" in small.log.read_text()


def test_a_table_that_is_partitioned_by_time(nodes, database):
    database.sql("CREATE TABLE days (id text, seq bigserial, topic text, clientid text, username text, qos smallint, retain boolean, "
                 "timestamp timestamptz, payload text, payload_base64 text, properties jsonb, PRIMARY KEY (timestamp, id)) "
                 "PARTITION BY RANGE (timestamp)")
    with nodes.sink("days", postgres=target(database, "days")) as sink:
        sink.publish(range(3), DEVICES)
        sink.becomes(lambda state: "no partition" in str(state["error"]))
        database.sql("CREATE TABLE days_now PARTITION OF days FOR VALUES FROM ('yesterday') TO ('infinity')")
        until(lambda: database.sql("SELECT count(*) FROM days"), str(3 * len(DEVICES)))
        sink.drains()


def test_a_timeout_through_pgbouncer_cancels_the_statement(nodes, database):
    with far_ends.pgbouncer(database) as pool, nodes.sink("cancelled", postgres=target(pool, "cancelled"), lanes=1) as sink:
        sink.ctl("test")
        sink.set(timeout_ms=1000)
        with locked(database, "cancelled"):
            before = database.log.read_text(errors="replace").count("due to user request")
            sink.publish(range(2), DEVICES)
            until(lambda: database.log.read_text(errors="replace").count("due to user request") >= before + 3, True)
        sink.drains()
        equal(pool.process.poll(), None)
    holds_in_order(database, "cancelled", 2)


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
