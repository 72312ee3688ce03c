// Who is signed in: the token's name, policies and expiry, and why it is offered nothing.

/** @import { Fact } from "./dom.js" */
/** @import { Token } from "./types.js" */
import { currentToken, read, write } from "./api.js";
import { byId, copyText, notify, onClick, setFacts, setText, show } from "./dom.js";
import { dateTime, distance, number } from "./format.js";
import { Poll } from "./poll.js";
import { isTokenOwned } from "./session.js";
import { isSecondary, isSignedIn } from "./state.js";
import { obstacle } from "./views.js";

const WARNING_MS = 5 * 60_000;

/** @type {Poll<Token>} */
const lookup = new Poll(async () => (isWanted() ? read("auth/token/lookup-self") : undefined), () => 30_000);

export function render() {
  const token = isWanted() ? lookup.reading.value : undefined;
  if (!show("account-open", isWanted())) byId("account").togglePopover(false);
  // The TTL, unlike the expiry time, does not depend on the browser's clock being right.
  const end = token?.expire_time ? Number(lookup.reading.time) + 1000 * token.ttl : Infinity;
  const verb = end > Date.now() ? "expires" : "expired";
  const expiry = end === Infinity ? "never expires" : `${verb} ${distance(end)}`;
  setText(byId("account-name"), token?.display_name || "Signed in");
  setText(byId("account-expiry"), token ? expiry : "");
  byId("account-expiry").className = end - Date.now() < WARNING_MS ? "badge warn" : "";
  setFacts(byId("account-facts"), token ? facts(token) : []);
  const fate = isTokenOwned()
    ? "Signing out revokes this token, even if you have copied it. Closing the tab does not."
    : "This token stays valid after you sign out.";
  setText(byId("account-note"), `${lookup.note("auth/token/lookup-self")} ${fate}`);
  show("account-renew", token?.renewable ?? lookup.isDenied);

  show("no-access", obstacle() !== "");
  setText(byId("no-access-title"), obstacle());
  setText(byId("no-access-policies"), token ? `Its policies: ${policies(token)}.` : "");
}

onClick(byId("account-copy"), () => copyText(currentToken(), "the token"));

onClick(byId("account-renew"), async () => {
  // Without an increment, the server would repeat that of the last renewal, however short.
  const token = lookup.reading.value;
  const increment = token && Math.max(token.creation_ttl, token.ttl);
  const { auth, warnings } = await write("auth/token/renew-self", { increment });
  const text = `Renewed the token until ${dateTime(Date.now() + 1000 * auth.lease_duration)}.`;
  notify([text, ...(warnings ?? [])].join(" "), warnings?.length ? "warn" : "good");
  await lookup.refresh();
});

/** A DR secondary serves no token routes. */
function isWanted() {
  return isSignedIn() && !isSecondary();
}

/** @param {Token} token */
function facts(token) {
  const { expire_time: end, renewable, num_uses: uses } = token;
  /** @type {Fact[]} */
  const facts = [
    ["Name", token.display_name],
    ["Created by", token.path],
    ["Policies", policies(token)],
    ["Expires", end ? `${dateTime(end)}${renewable ? "" : ", not renewable"}` : "Never"],
    ["Uses left", uses > 0 ? `${number(uses)}; the web UI spends them as it polls` : "", "warn"],
  ];
  return facts.filter(([, value]) => value !== "");
}

/** @param {Token} token */
function policies(token) {
  return [...new Set([...(token.policies ?? []), ...(token.identity_policies ?? [])])].join(", ") || "none";
}
