// Measures the CPU time that an open page adds to each node, while 15,000 clients are connected.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Tab, launch } from "./browser.mjs";
import { startCluster } from "./cluster.mjs";
import { connectCrowd } from "./fleet.mjs";

const CLIENTS = 15_000;
const WATCHED_MS = 20_000;
const PERCENT_MAX = 1;
const VIEWS = [[""], ["clients"], ["client", { id: "crowd-777" }], ["slow"], ["nodes"]];

const [browser, { nodes }] = await Promise.all([launch(), startCluster()]);
await connectCrowd(nodes, CLIENTS);

/** User and system time of all threads, in hundredths of a second. */
function ticks(node) {
    const fields = readFileSync(`/proc/${node.process.pid}/stat`, "utf-8").split(") ").at(-1).split(" ");
    return Number(fields[11]) + Number(fields[12]);
}

/** The percentage of a core that each node takes. */
async function watch() {
    const before = nodes.map(ticks);
    await sleep(WATCHED_MS);
    return nodes.map((node, at) => ((ticks(node) - before[at]) * 1000) / WATCHED_MS);
}

const show = (name, percents) => console.log(name.padEnd(12), ...percents.map((one) => one.toFixed(2).padStart(6)));

// The first round lets the nodes finish the work of the connects.
await watch();
const idle = await watch();
show("no page", idle);
const tab = await Tab.open(browser, nodes[0].url);
let worst = 0;
for (const [path, params] of VIEWS) {
    await tab.go(path, params);
    await tab.settled();
    const requests = tab.requests.length;
    const added = (await watch()).map((percent, at) => percent - idle[at]);
    assert(tab.requests.length > requests && !tab.complaints.length, `the view does not poll: ${tab.complaints}`);
    show(`+ ${path || "overview"}`, added);
    worst = Math.max(worst, ...added);
}
await browser.close();
console.log(`an open page adds at most ${worst.toFixed(2)} % of a core to a node; the limit is ${PERCENT_MAX} %`);
process.exit(worst <= PERCENT_MAX ? 0 : 1);
