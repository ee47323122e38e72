// Real nodes on free ports. In the cluster, only the admin port of n3 wants tokens.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { basename } from "node:path";

import { eventually } from "./tools.mjs";

const workdir = mkdtempSync(`${tmpdir()}/flotte-page.`);
// The variables of the tests would be unknown keys to the nodes.
const env = Object.fromEntries(Object.entries(process.env).filter(([key]) => !key.startsWith("FLOTTE_")));
const started = new Set();
const ownExits = [];

process.on("exit", () => {
    for (const node of started) node.process.kill("SIGKILL");
    const folder = process.env.FLOTTE_NODE_LOGS;
    if (folder) {
        mkdirSync(folder, { recursive: true });
        for (const node of started) copyFileSync(node.log, `${folder}/${node.name}.${basename(workdir)}.log`);
    }
    rmSync(workdir, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(130));

/** Kills all nodes. Returns a line for each panic, and for each node that has exited by itself. */
export async function stopNodes() {
    await Promise.all([...started].map((node) => node.kill()));
    const panics = [...started].flatMap(({ name, log }) =>
        (readFileSync(log, "utf-8").match(/^.* panicked at .*$/gm) ?? []).map((line) => `${name}: ${line}`),
    );
    return [...panics, ...ownExits];
}

export const flotte = (...words) =>
    execFileSync(process.env.FLOTTE_BIN, words, { cwd: workdir, env, encoding: "utf-8", stdio: "pipe" });
export const newToken = (name, role) => flotte("token", "new", "tokens", name, "--role", role).trim();

const RULES = `
[[rule]]
effect = "deny"
client = "display-*"
action = "subscribe"
topics = ["plant/#"]

[[rule]]
effect = "deny"
action = "connect"
clients = ["prototype-*"]
`;

/** Below the ephemeral range, so that no client takes the port of a node that is restarting. */
let nextPort = 30_000 + Math.floor(Math.random() * 1_500);

async function freePort() {
    for (;;) {
        const port = nextPort++;
        const probe = createServer().listen(port, "127.0.0.1");
        if (await once(probe, "listening").catch(() => false)) {
            await once(probe.close(), "close");
            return port;
        }
    }
}

class Node {
    static async create(name) {
        const node = Object.assign(new Node(), { name, log: `${workdir}/${name}.log` });
        for (const port of ["admin", "cluster", "mqtt", "mqtts"]) node[port] = await freePort();
        node.url = `http://127.0.0.1:${node.admin}/`;
        return node;
    }

    configure(text) {
        writeFileSync(`${workdir}/${this.name}.toml`, `[node]\nname = "${this.name}"\ndata_dir = "${workdir}/${this.name}"\n${text}`);
    }

    async start() {
        const log = openSync(this.log, "a");
        const words = ["serve", "--config", `${this.name}.toml`];
        this.process = spawn(process.env.FLOTTE_BIN, words, { cwd: workdir, env, stdio: ["ignore", log, log] });
        const child = this.process;
        this.exited = once(child, "exit").then(([code, signal]) => {
            if (!child.killed || signal !== "SIGKILL") ownExits.push(`${this.name} has exited by itself with ${signal ?? code}`);
        });
        started.add(this);
        await eventually(`${this.name} is ready`, async () => (await fetch(`${this.url}readyz`)).ok).catch((error) => {
            throw new Error(`${error.message}:\n${readFileSync(this.log, "utf-8").slice(-2000)}`);
        });
    }

    async kill() {
        this.process.kill("SIGKILL");
        await this.exited;
    }

    async api(path, method = "GET", body = undefined) {
        const headers = { "content-type": "application/json" };
        const response = await fetch(`${this.url}api/v1/${path}`, { method, headers, body: JSON.stringify(body) });
        if (!response.ok) throw new Error(`${method} ${path}: ${await response.text()}`);
        return response.status === 204 ? null : response.json();
    }
}

/** A cluster of one. `admin(port)` gives the keys of its `[admin]`. */
export async function startSingle(name, admin) {
    const node = await Node.create(name);
    const listener = `[[listener]]\nname = "mqtt"\nbind = "127.0.0.1:${node.mqtt}"`;
    node.configure(`[cluster]\nbind = "127.0.0.1:${node.cluster}"\n[admin]\n${admin(node.admin)}\n${listener}`);
    await node.start();
    return node;
}

export async function startCluster() {
    const nodes = [await Node.create("n1"), await Node.create("n2"), await Node.create("n3")];
    const tokens = { operator: newToken("alice", "operator"), viewer: newToken("bob", "viewer") };
    writeFileSync(`${workdir}/acl.toml`, RULES);
    flotte("config", "dev-certs", "certs", "--days", "200");
    for (const node of nodes) {
        node.configure(`
            [cluster]
            bind = "127.0.0.1:${node.cluster}"
            join = ${JSON.stringify(nodes.map(({ cluster }) => `127.0.0.1:${cluster}`))}
            bootstrap_expect = 3
            session_groups = 4
            # Above the default: the browser's load must not make a node lose its lease.
            node_down_after_ms = 8000
            [admin]
            bind = "127.0.0.1:${node.admin}"
            ${node.name === "n3" ? 'tokens_file = "tokens"' : ""}
            [auth]
            allow_anonymous = true
            [auth.cluster]
            [acl]
            file = "acl.toml"
            default = "allow"
            [metrics.topics]
            pressure = "plant/+/pressure"
            [session]
            queue_max_messages = 400
            [[listener]]
            name = "mqtt"
            bind = "127.0.0.1:${node.mqtt}"
            [[listener]]
            name = "devices"
            protocol = "mqtts"
            bind = "127.0.0.1:${node.mqtts}"
            max_connections = 20000
            tls = { cert = "certs/server.pem", key = "certs/server.key" }
        `);
    }
    await Promise.all(nodes.map((node) => node.start()));
    return { nodes, tokens };
}
