// A tab in headless Chromium, which notes everything that the page must never do.

import assert from "node:assert/strict";

import { PATIENCE_MS, axeSource, chromium, eventually } from "./tools.mjs";

export const DESKTOP = { viewport: { width: 1360, height: 900 } };
export const PHONE = { viewport: { width: 360, height: 780 }, isMobile: true, hasTouch: true };

// Containers give Chromium little shared memory.
export const launch = () =>
    chromium.launch({ executablePath: process.env.PAGE_CHROMIUM, args: ["--disable-dev-shm-usage", "--disable-gpu"] });

export class Tab {
    /** Console errors, exceptions, violations of the content policy, alerts, and requests to other origins. */
    complaints = [];
    /** A pattern of the complaints that a step provokes on purpose. */
    expected = null;
    requests = [];

    static async open(browser, url, options = DESKTOP) {
        const page = await (await browser.newContext(options)).newPage();
        const tab = Object.assign(new Tab(), { page, url });
        const complain = (text) => tab.expected?.test(text) || tab.complaints.push(text);
        const note = (target) => {
            tab.requests.push(target);
            if (!target.replace(/^ws/, "http").startsWith(url)) complain(`a request to ${target}`);
        };
        page.setDefaultTimeout(PATIENCE_MS);
        page.on(
            "console",
            (line) => ["error", "warning"].includes(line.type()) && complain(`${line.text()} (${line.location().url})`),
        );
        page.on("pageerror", (error) => complain(error.stack));
        page.on("dialog", (dialog) => complain(`an alert: ${dialog.message()}`) && dialog.dismiss());
        page.on("request", (request) => note(request.url()));
        page.on("websocket", (socket) => note(socket.url()));
        await page.addInitScript(() =>
            addEventListener("securitypolicyviolation", (event) => console.error(`CSP: ${event.violatedDirective}`)),
        );
        return tab;
    }

    async go(path, params = {}) {
        const query = new URLSearchParams(params);
        const last = await this.page.$(".view");
        const target = `${this.url}#/${path}${query.size ? `?${query}` : ""}`;
        if (target === this.page.url()) return;
        await this.page.goto(target);
        await last?.waitForElementState("hidden");
    }

    /** Waits until the element shows each of the texts or patterns. */
    async sees(selector, ...wanted) {
        await eventually(`${selector} shows ${wanted.join(" and ")}`, async () => {
            const text = (await this.page.locator(selector).allInnerTexts()).join("\n");
            for (const one of wanted)
                assert(one instanceof RegExp ? one.test(text) : text.includes(one), `no ${one} in: ${text.slice(0, 1500)}`);
            return true;
        });
    }

    /** Waits until nothing is loading. */
    async settled() {
        await this.page.locator("nav").first().waitFor();
        await this.page.getByText("Loading…").first().waitFor({ state: "detached" });
    }

    press(name, role = "button") {
        return this.page.getByRole(role, { name, exact: true }).click();
    }

    fill(label, text) {
        return this.page.getByLabel(label, { exact: true }).fill(text);
    }

    /** Like `fill`, for a text area. Its text would count as a part of its label. */
    write(name, text) {
        return this.page.getByRole("textbox", { name, exact: true }).fill(text);
    }

    async confirm(verb) {
        await this.page.getByRole("dialog").getByRole("button", { name: verb, exact: true }).click();
        await this.page.getByRole("dialog").waitFor({ state: "detached" });
    }

    /** Waits for the next `count` answers from an endpoint. */
    async polls(endpoint, count) {
        for (let left = count; left > 0; left -= 1) {
            await this.page.waitForEvent("requestfinished", (request) =>
                new URL(request.url()).pathname.endsWith(`/${endpoint}`),
            );
        }
    }

    focused() {
        return this.page.evaluate(() =>
            document.activeElement === document.body
                ? ""
                : (document.activeElement.labels?.[0] ?? document.activeElement).innerText.trim(),
        );
    }

    /** Presses Tab until the focus is on this text. */
    async tabTo(text) {
        for (let left = 80; left > 0; left -= 1) {
            await this.page.keyboard.press("Tab");
            if ((await this.focused()).split("\n")[0] === text) return;
        }
        assert.fail(`the Tab key does not reach "${text}"`);
    }

    /** Presses a button of the dialog, and waits for a message that is free of the node's notation. */
    async isTold(verb, ...wanted) {
        await this.page.getByRole("dialog").getByRole("button", { name: verb, exact: true }).click();
        await this.sees("dialog [role=alert]", ...wanted, /^(?![^]*(`|Failed to|struct|\bu(8|16|32|64)\b))/);
    }

    async assertFits() {
        const wide = await this.page.evaluate(() => {
            const scrolls = (element) => element.scrollWidth > element.clientWidth + 1;
            return [document.documentElement, ...document.querySelectorAll(".table, dialog")]
                .filter(scrolls)
                .map((element) => element.innerText.slice(0, 60));
        });
        assert.deepEqual(wide, [], `${this.page.url().slice(0, 100)} scrolls sideways`);
    }

    /** Checks WCAG 2.2 AA and the best practices of axe-core. */
    async assertAccessible() {
        if (!(await this.page.evaluate(() => "axe" in window))) await this.page.evaluate(axeSource);
        const options = { preload: false, resultTypes: ["violations"], rules: { "target-size": { enabled: true } } };
        const violations = await this.page.evaluate(async (options) => (await axe.run(options)).violations, options);
        const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html.slice(0, 200)}: ${nodes[0].failureSummary}`);
        assert.deepEqual(found, [], `${this.page.url()}: ${found.join("\n")}`);
    }
}
