// Runs the steps against one cluster. A step also fails if one of its tabs has a complaint.

import assert from "node:assert/strict";

import { Tab, launch } from "./browser.mjs";
import { startCluster, stopNodes } from "./cluster.mjs";
import { startFleet } from "./fleet.mjs";
import { steps as access } from "./steps/access.mjs";
import { steps as actions } from "./steps/actions.mjs";
import { steps as backlogs } from "./steps/backlogs.mjs";
import { steps as crowd } from "./steps/crowd.mjs";
import { steps as failures } from "./steps/failures.mjs";
import { steps as files } from "./steps/files.mjs";
import { steps as keyboard } from "./steps/keyboard.mjs";
import { steps as rights } from "./steps/rights.mjs";
import { steps as sinks } from "./steps/sinks.mjs";
import { steps as text } from "./steps/text.mjs";
import { steps as views } from "./steps/views.mjs";

const results = { passed: 0, failed: 0 };
const [browser, { nodes, tokens }] = await Promise.all([launch(), startCluster()]).catch(failToStart);
await startFleet(nodes, 60).catch(failToStart);

function failToStart(error) {
    results.failed += 1;
    console.log(`FAIL the browser, the nodes and their clients start\n${error.stack}`);
    return finish();
}

async function finish() {
    const [name, problems] = ["no node panics or exits by itself", await stopNodes()];
    const ranSteps = results.passed > 0;
    results[problems.length ? "failed" : "passed"] += 1;
    console.log(problems.length ? `FAIL ${name}\n${problems.join("\n")}` : `ok   ${name}`);
    console.log(`page: ${results.passed} passed, ${results.failed} failed`);
    process.exit(results.failed || !ranSteps ? 1 : 0);
}

async function run([name, step]) {
    if (!name.includes(process.argv[2] ?? "")) return;
    const tabs = [];
    const open = async (url = nodes[0].url, options = undefined) => {
        const tab = await Tab.open(browser, url, options);
        tabs.push(tab);
        return tab;
    };
    const began = Date.now();
    try {
        await step({ open, nodes, tokens });
        assert.deepEqual(
            tabs.flatMap((tab) => tab.complaints),
            [],
        );
        results.passed += 1;
        console.log(`ok   ${name} (${((Date.now() - began) / 1000).toFixed(1)} s)`);
    } catch (error) {
        results.failed += 1;
        console.log(`FAIL ${name}\n${error.stack}\n${error.cause?.message ?? ""}`, ...tabs.flatMap((tab) => tab.complaints));
    }
    await Promise.all(tabs.map((tab) => tab.page.context().close()));
}

// These steps leave the cluster as it is, and mostly wait, so several run at a time.
const waiting = Object.entries({ ...views, ...backlogs, ...keyboard, ...access, ...actions, ...rights, ...sinks, ...text, ...files });
const worker = async () => {
    while (waiting.length) await run(waiting.shift());
};
await Promise.all([worker(), worker(), worker()]);
// The crowd comes last, because the cluster is busy for a while after it leaves.
for (const step of Object.entries({ ...failures, ...(process.env.FLOTTE_LONG === "1" && crowd) })) await run(step);

await browser.close();
await finish();
