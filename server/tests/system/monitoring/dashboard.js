// Opens the dashboard in headless Chromium and answers questions about it, one per line of input.
//
// Usage: node dashboard.js CHROMIUM URL
// Each line is a CSS selector. The answer is "found" once an element matches it. At the end of the
// input, the script fails if the page has logged an error or has loaded anything from elsewhere.

const readline = require("node:readline");
const { chromium } = require("playwright-core");

const TIMEOUT_MS = 60_000;

async function main([executablePath, url]) {
  const args = ["--disable-gpu", "--disable-background-networking", "--disable-component-update"];
  const browser = await chromium.launch({ executablePath, args, chromiumSandbox: process.getuid() !== 0 });
  const errors = [];
  try {
    const page = await browser.newPage();
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    page.on("pageerror", (error) => errors.push(error.stack));
    page.on("request", (request) => request.url().startsWith(url) || errors.push(`loaded ${request.url()}`));
    await page.goto(url);
    for await (const selector of readline.createInterface({ input: process.stdin })) {
      await page.waitForSelector(selector, { timeout: TIMEOUT_MS });
      console.log("found");
    }
  } finally {
    errors.forEach((error) => console.error(error));
    await browser.close();
  }
  process.exit(errors.length ? 1 : 0);
}

main(process.argv.slice(2));
