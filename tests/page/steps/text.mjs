// Text from clients stays text, and every id has a link that works.

import assert from "node:assert/strict";

import { PHONE } from "../browser.mjs";
import { connect } from "../fleet.mjs";

const MARKUP = "<img src=x onerror=alert(1)><b>&amp;";

export const steps = {
    async "markup in ids, topics and payloads stays text"({ open, nodes }) {
        const [id, topic] = [`markup${MARKUP}`, `markup/${MARKUP}`];
        const payload = `{"${MARKUP}":"</pre><script>alert(1)</script>\u202e"}`;
        const client = await connect(nodes[1], id);
        await client.subscribeAsync([topic, `$share/<b>/${topic}`]);
        await client.publishAsync(topic, payload, { qos: 1, retain: true });
        await nodes[0].api("users", "POST", { name: MARKUP });
        await nodes[0].api("bans", "POST", { kind: "user", value: MARKUP, reason: `for ${MARKUP}` });
        const tab = await open();
        const shows = async (...texts) => {
            await tab.sees("main", ...texts);
            assert.equal(await tab.page.locator("main :is(img, b, script)").count(), 0);
        };
        for (const [path, params, ...texts] of [
            ["clients", { contains: "markup" }, id],
            ["client", { id, topic }, `${id} gets ${topic}`],
            ["topics", { topic }, id, "</pre><script>alert(1)</script>\\u{202e}"],
            ["receivers", { topic }, id],
            ["subscriptions", { filter: "markup" }, id, topic],
            ["topics", { topic: "markup/#" }, "</pre><script>"],
            ["shares", {}, `$share/<b>/${topic}`, id],
            ["users", {}, MARKUP],
            ["bans", {}, `for ${MARKUP}`],
            ["live", { filter: "markup/#" }, "watching"],
        ]) {
            await tab.go(path, params);
            await shows(...texts);
        }
        const again = setInterval(() => client.publish(topic, payload), 300);
        await tab.page
            .getByRole("button", { name: topic })
            .first()
            .click()
            .finally(() => clearInterval(again));
        await shows("paused", `"${MARKUP}": "</pre><script>`);
    },

    async "work that does not spread is shown with its command, as text"({ open, nodes: [n1] }) {
        const [tab, json] = [await open(), await n1.api("status")];
        json.unspread = [{ what: `the queue ${MARKUP} has no lanes`, command: `flotte ctl shares lanes '${MARKUP}'` }];
        await tab.page.route("**/api/v1/status", (route) => route.fulfill({ json }));
        for (const path of ["nodes", ""]) {
            await tab.go(path);
            await tab.sees("main", `queue ${MARKUP} has no lanes`, json.unspread[0].command);
            assert.equal(await tab.page.locator("main :is(img, b)").count(), 0);
        }
    },

    async "backticks in ids and topics stay text"({ open, nodes }) {
        const [id, topic] = ["tick`a`b", "tick/`x`/y"];
        const client = await connect(nodes[1], id);
        await client.subscribeAsync(topic);
        const tab = await open();
        await tab.go("client", { id, topic });
        await tab.sees('table[aria-label="Events"]', `to ${topic} with QoS`);
        await tab.sees(".steps", topic);
        tab.expected = /status of 404/;
        await tab.go("why", { client: `no-${id}`, topic });
        await tab.sees(".note.bad", `no-${id}`);
        await client.endAsync();
    },

    async "odd and long ids are readable, and their links work"({ open, nodes }) {
        const long = `odd-${"w".repeat(3000)}-end`;
        const tab = await open(undefined, PHONE);
        for (const [id, shown = id] of [
            [".."],
            ["odd/a/../b"],
            ["odd%2F #?&=+%"],
            ["odd\u202egnp.exe\u00a0", "odd\\u{202e}gnp.exe\\u{a0}"],
            [long, /odd-w+…w+-end/],
        ]) {
            const client = await connect(nodes[1], id);
            await client.subscribeAsync(`long/${"t".repeat(2000)}`);
            await tab.go("clients", { contains: id.slice(0, 20) });
            await tab.page.locator("tbody").getByRole("link", { name: shown, exact: true }).click();
            await tab.sees("h1", shown);
            await tab.sees("main", "to n2", "long/ttt", id === ".." ? "A browser cannot put this id into a path" : "subscribed");
            await tab.assertFits();
            await client.endAsync();
        }
    },
};
