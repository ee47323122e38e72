// The whole life of a sink, against a real HTTP service.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

import { PHONE } from "../browser.mjs";
import { eventually } from "../tools.mjs";

/** Answers 404 unless the path is /in, and refuses each record whose payload is in `refused`. */
async function startTarget() {
    const target = { refused: new Set(), taken: [] };
    const server = createServer(async (request, answer) => {
        const payloads = JSON.parse(await text(request)).map(({ payload }) => payload);
        const status = request.url !== "/in" ? 404 : payloads.some((payload) => target.refused.has(payload)) ? 422 : 200;
        if (status === 200) target.taken.push(...payloads);
        answer.writeHead(status).end();
    });
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    return Object.assign(target, { url: `http://127.0.0.1:${server.address().port}` });
}

export const steps = {
    async "a sink is added, tested, edited, paused and removed, and its dead letters are handled"({ open, nodes }) {
        const target = await startTarget();
        const publish = (payload) => nodes[0].api("publish", "POST", { topic: "sunk/1", payload, qos: 1 });
        const [tab, phone] = [await open(), await open(undefined, PHONE)];
        tab.expected = /status of (400|404)/;
        await tab.go("sinks");
        await tab.press("Add a sink");
        await tab.fill("Name", "hook");
        await tab.fill("Topic filters, one on each line", "sunk/#\n");
        await tab.page.locator("[name=kind]").selectOption("kafka");
        await tab.isTold("Add sink", "missing field brokers");
        await tab.page.locator("[name=kind]").selectOption("http");
        await tab.fill("URL", `${target.url}/none`);
        await tab.page.getByText("More", { exact: true }).click();
        await tab.write("More settings, as JSON", '{"batch_wait_ms": -1}');
        await tab.isTold("Add sink", "expected a whole number");
        await tab.write("More settings, as JSON", '{"batch_wait_ms": 5}');
        await tab.page.getByLabel("Also take QoS 0").check();
        await tab.assertAccessible();
        await tab.confirm("Add sink");
        await tab.press("Test");
        await tab.sees("main", "The test has failed", "404");

        await publish("first");
        await tab.sees("main", "down");
        await phone.go("receivers", { topic: "sunk/1" });
        await phone.sees("tbody", /hook[^]*sink/);
        await phone.go("slow");
        await phone.sees("main", /hook\s+(State\s+)?sink/, /^(?![^]*\$sink)/);
        await phone.press("hook", "link");

        const before = await nodes[0].api("sinks/hook");
        await tab.press("Edit");
        await tab.fill("URL", `${target.url}/in`);
        await tab.confirm("Save");
        const { qos0, batch_wait_ms, http } = await nodes[0].api("sinks/hook");
        assert.deepEqual([qos0, batch_wait_ms, http], [true, 5, { ...before.http, url: `${target.url}/in` }]);
        await tab.press("Test");
        await tab.sees("main", "The target accepts the sink", /Delivered\s+1\b/);

        for (const [payload, verb] of [
            ['{"heat": "größer"}', "Resend"],
            ["rubbish", "Drop"],
        ]) {
            target.refused.add(payload);
            await publish(payload);
            await publish("good");
            await tab.sees("#dead", payload, "422");
            await phone.press("Read");
            await phone.sees("#letter pre", payload.slice(2, 6));
            await phone.assertFits();
            await phone.assertAccessible();
            target.refused.clear();
            await tab.press(`${verb} all`);
            await tab.confirm(verb);
            await Promise.all([tab, phone].map((one) => one.sees("#dead", "No dead letters")));
        }
        assert(target.taken.includes('{"heat": "größer"}') && !target.taken.includes("rubbish"));
        const chart = tab.page.getByRole("img", { name: /^Delivered/ });
        await eventually("the chart has a rate", async () => /highest (?!0\/s)/.test(await chart.getAttribute("aria-label")));
        await phone.go("sinks");

        await tab.press("Pause");
        await tab.confirm("Pause");
        await publish("last");
        await phone.sees("tbody", "paused");
        await tab.press("Edit");
        await tab.page.getByText("More", { exact: true }).click();
        const more = await tab.page.locator("[name=more]").inputValue();
        await tab.write("More settings, as JSON", JSON.stringify({ ...JSON.parse(more), queue_max_bytes: 1 }));
        await tab.isTold("Save", "holds 1 message");
        await tab.press("Cancel");
        await tab.press("Remove");
        await tab.isTold("Remove sink", "deletes 1 message");
        await tab.confirm("Remove sink anyway");
        await tab.sees("main", "No sinks");
    },

    async "a sink with a condition splits JSON into topics, and so answers a request"({ open, nodes }) {
        const tab = await open();
        tab.expected = /status of (400|404)/;
        await tab.go("sinks");
        await tab.press("Add a sink");
        await tab.fill("Name", "split");
        await tab.fill("Topic filters, one on each line", "gate/in");
        await tab.page.locator("[name=kind]").selectOption("publish");
        await tab.page.locator("[name=when]").fill("json.t >> 80");
        await tab.page.locator("dialog [name=topic]").fill("gate/out/{{ item[0] }}");
        await tab.page.locator("dialog [name=payload]").fill("{{ item[1] }} degrees");
        await tab.page.locator("[name=each]").fill("json | items");
        await tab.page.locator("[name=retain]").selectOption("same");
        await tab.isTold("Add sink", "column 9");
        await tab.page.locator("[name=when]").fill("json.t > 80");
        await tab.assertAccessible();
        await tab.confirm("Add sink");
        await tab.sees("main", "json.t > 80", "gate/out/");
        await tab.fill("Its topic", "gate/in");
        for (const [payload, shown] of [
            ['{"t": 20}', "would skip"],
            ['{"t": "90"}', "compares the text"],
            ['{"t": 90}', /gate\/out\/t[^]*90 degrees/],
        ]) {
            await tab.page.locator("#trial [name=payload]").fill(payload);
            await tab.press("Try");
            await tab.sees("#trial", shown);
        }
        await tab.assertAccessible();

        const before = await nodes[0].api("sinks/split");
        await tab.press("Edit");
        await tab.page.locator("[name=when]").fill("");
        await tab.confirm("Save");
        const { when, publish } = await nodes[0].api("sinks/split");
        assert.deepEqual([when, publish], [undefined, before.publish]);

        await tab.go("ask", { topic: "gate/in" });
        await tab.page.locator("[name=payload]").fill('{"t": 7}');
        await tab.fill("Response topic", "gate/out/t");
        await tab.press("Ask");
        await tab.sees("main", "Answered in", "7 degrees");
        await nodes[0].api("sinks/split", "DELETE");
        await tab.press("Ask");
        await tab.sees("main", /no subscription matches/i);
    },
};
