// The page with 15,000 clients. Only long runs have this step.

import assert from "node:assert/strict";

import { connectCrowd } from "../fleet.mjs";

export const steps = {
    async "the page holds with a crowd of 15,000 clients"({ open, nodes }) {
        const sockets = await connectCrowd(nodes, 15_000);
        const tab = await open();
        await tab.go("");
        await tab.sees("main", /Connected clients\s+15,0\d\d/, /Slowest subscriber\s+archiver/);
        await tab.go("clients");
        await tab.sees("tbody", "crowd-0");
        assert.equal(await tab.page.locator("tbody tr").count(), 50);
        await tab.page.getByLabel("Search").pressSequentially("d-14999");
        await tab.sees("tbody", /^crowd-14999[^\n]*$/);
        await tab.press("crowd-14999", "link");
        await tab.sees("main", "to n3", "It has no subscription");
        for (const socket of sockets) socket.destroy();
    },
};
