// Keeps the part #live of a visible page up to date. Everything else works without a script.

const PAUSE_MS = 1500;
const TIMEOUT_MS = 10000;
const live = document.getElementById("live");

async function refresh() {
  const answer = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if ([401, 403, 404].includes(answer.status)) return location.reload();
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const fresh = page.getElementById("live");
  if (!fresh) throw new Error(`status ${answer.status}`);
  if (fresh.isEqualNode(live) || !getSelection().isCollapsed) return;

  const focused = live.contains(document.activeElement) && document.activeElement;
  const offsets = [...live.querySelectorAll(".scroll")].map((one) => one.scrollLeft);
  live.replaceChildren(...fresh.childNodes);
  live.querySelectorAll(".scroll").forEach((one, at) => (one.scrollLeft = offsets[at]));
  [...live.querySelectorAll("a, [id]")]
    .find((one) => one.href === focused.href && one.id === focused.id)
    ?.focus({ preventScroll: true });
}

async function follow() {
  if (!document.hidden) {
    document.getElementById("stale").hidden = await refresh().then(() => true, () => false);
  }
  setTimeout(follow, PAUSE_MS);
}

if (live) setTimeout(follow, PAUSE_MS);
