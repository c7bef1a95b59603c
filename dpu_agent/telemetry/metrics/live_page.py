"""The script that keeps the dashboard up to date, and the policy that lets only it run.

It fetches the page again and changes only the nodes that differ, so scroll positions, focus and
opened parts stay. It builds no markup itself, so names stay as the agent has escaped them.
"""

from __future__ import annotations

from base64 import b64encode
from hashlib import sha256

_SCRIPT = """
const EVERY_MS = 2000, LATE_MS = 2000, LOST_MS = 10000;

// A section is known by its heading, since conditions come and go above the others.
const kindOf = (node) => node.nodeName === "SECTION" ? node.firstChild.textContent : node.nodeName;

function removeFrom(node, end) {
  while (node !== end) {
    const after = node.nextSibling;
    node.remove();
    node = after;
  }
}

function update(shown, fresh) {
  if (shown.nodeType === Node.TEXT_NODE) {
    if (shown.data !== fresh.data) shown.data = fresh.data;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  let next = shown.firstChild;
  for (const child of [...fresh.childNodes]) {
    let twin = next;
    while (twin && kindOf(twin) !== kindOf(child)) twin = twin.nextSibling;
    if (!twin) {
      shown.insertBefore(child, next);
      continue;
    }
    removeFrom(next, twin);
    next = twin.nextSibling;
    update(twin, child);
  }
  removeFrom(next, null);
}

function warn(cause = "The agent does not answer.") {
  const notice = document.getElementById("notice");
  const text = `${cause} These figures are old. The page keeps trying.`;
  if (notice.textContent !== text) notice.textContent = text;
  document.title = `No answer: ${document.querySelector("h1").textContent}`;
}

async function refresh() {
  const late = setTimeout(warn, LATE_MS);
  try {
    const headers = { Accept: "application/xhtml+xml" };
    const signal = AbortSignal.timeout(LOST_MS);
    const answer = await fetch(location.href, { headers, signal });
    const text = await answer.text();
    const fresh = new DOMParser().parseFromString(text, "text/html");
    if (answer.ok && fresh.getElementById("notice")) {
      document.title = fresh.title;
      update(document.body, fresh.body);
    } else if (answer.status === 403) {
      warn(`Refused: ${text.trim()}.`);
    } else {
      warn();
    }
  } catch {
    warn();
  } finally {
    clearTimeout(late);
  }
}

async function keepRefreshing() {
  if (document.hidden) {
    document.addEventListener("visibilitychange", keepRefreshing, { once: true });
  } else {
    await refresh();
    setTimeout(keepRefreshing, EVERY_MS);
  }
}

setTimeout(keepRefreshing, EVERY_MS);
"""
_STYLE = """
#notice:not(:empty) {
  position: fixed; inset: auto 0 0; z-index: 1; max-width: none; margin: 0; padding: .75rem 1rem;
  background: var(--fault); color: var(--ground); font-weight: 600; text-align: center;
}
#notice:not(:empty) ~ section { opacity: .45; }
.fault strong::first-letter { text-transform: none; }
figure > svg { overflow: visible; }
@media (max-width: 30rem) {
  figure > svg text { font-size: 18px; }
  .facts dd { font-size: 1.1rem; }
}
.facts div:last-child dd { white-space: nowrap; }
"""
HEAD = f"<style>{_STYLE}</style><script>{_SCRIPT}</script>"
NOTICE = '<p id="notice" role="alert"></p>'
"""Empty while the agent answers."""
_DIGEST = b64encode(sha256(_SCRIPT.encode()).digest()).decode()
CONTENT_POLICY = (
    f"default-src 'none'; script-src 'sha256-{_DIGEST}'; connect-src 'self'; "
    "style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
