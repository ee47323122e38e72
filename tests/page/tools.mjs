// The packages that tests/page/run installs, and a way to wait for a condition.

import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const load = createRequire(`${process.env.PAGE_NODE_MODULES}/`);
export const { chromium } = load("playwright-core");
export const mqtt = load("mqtt");
export const axeSource = load("axe-core").source;

/** Debug builds on busy machines are slow. */
export const PATIENCE_MS = 45_000;

/** Returns the first truthy result of `condition`. An error counts as "not yet". */
export async function eventually(what, condition) {
    const deadline = Date.now() + PATIENCE_MS;
    let cause;
    while (Date.now() < deadline) {
        try {
            const result = await condition();
            if (result) return result;
        } catch (error) {
            cause = error;
        }
        await sleep(50);
    }
    throw new Error(`it did not happen that ${what}`, { cause });
}
