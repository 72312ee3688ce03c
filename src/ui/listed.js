// Opens the sign-in form on an auth method with `listing_visibility=unauth`, or on the one that
// the URL names with `?with=`, as in OpenBao.

/** @import { Mount } from "./types.js" */
import { hasToken, read } from "./api.js";
import { byId, input, setChildren } from "./dom.js";
import { Poll } from "./poll.js";
import { isSecondary, isUnsealed } from "./state.js";

const TYPES = ["userpass", "oidc"];

/** @type {Poll<Record<string, Mount>>} */
const listed = new Poll(async () => {
  const isWanted = isUnsealed() && !hasToken() && !isSecondary();
  return isWanted ? (await read("sys/internal/ui/mounts")).auth : undefined;
}, () => 60_000);

/** A type, or a listed mount's path. */
const asked = new URLSearchParams(location.search).get("with")?.replace(/\/$/, "");
if (asked !== undefined) history.replaceState(null, "", location.pathname + location.hash);

/** Once the user has typed or chosen anything, a response must not change the form. */
let isTouched = false;
for (const event of ["input", "change"]) {
  byId("sign-in-form").addEventListener(event, () => (isTouched = true));
}

export function preselect() {
  const mounts = Object.entries(listed.reading.value ?? {})
    .map(([path, { type, description }]) => ({ path: path.slice(0, -1), type, description }))
    .filter(({ type }) => TYPES.includes(type));
  for (const type of TYPES) {
    const own = mounts.filter((it) => it.type === type);
    setChildren(byId(`${type}-mounts`), own.map((it) => new Option(it.description, it.path)));
    const first = own.find(({ path }) => path === asked) ?? own[0];
    if (first && !isTouched) input(`${type}-mount`).value = first.path;
  }
  const named = mounts.find(({ path }) => path === asked)?.type;
  const type = named ?? [...TYPES, "token"].find((it) => it === asked) ?? mounts[0]?.type;
  if (type && !isTouched) input("method").value = type;
}
