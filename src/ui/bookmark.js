// Runs at the URLs of OpenBao's web UI, `/ui/vault/…`, and opens the view that corresponds.

/** What follows a mount in the URL of one KV secret. */
const SECRET_PAGES = ["show", "edit", "diff", "versions", "metadata", "edit-metadata"];

const query = new URLSearchParams(location.search);
// The sign-in page's URL names the page that the user had asked for, without the `/ui`.
const wanted = query.get("redirect_to")?.replace(/^(\/ui)?/, "/ui") ?? location.pathname + location.search;
const method = query.get("with");
location.replace(`/ui/${method ? `?with=${encodeURIComponent(method)}` : ""}${fragmentOf(wanted)}`);

/** Names stay percent-encoded, as the fragment needs them. @param {string} url */
function fragmentOf(url) {
  const [path, search] = url.split("?");
  const [section, ...rest] = path.split("/").slice(3);
  switch (section) {
    case "secrets":
      return secrets(rest, new URLSearchParams(search).get("version") ?? "");
    case "policies":
      return rest[1] === "create" ? "#/policies?new" : "#/policies";
    case "policy":
      return rest[1] ? `#/policies/${rest[1]}` : "#/policies";
    case "access":
      return access(rest);
    case "settings":
      return settings(rest);
    case "storage":
      return rest[1] === "restore" ? "#/backups" : "#/cluster";
    default:
      return "";
  }
}

/** `secrets/MOUNT/PAGE/PATH`, in which the mount is one segment. */
function secrets(/** @type {string[]} */ [mount, page, ...names], /** @type {string} */ version) {
  if (!mount) return "#/secrets";
  const path = [mount, ...names].filter(Boolean).join("/").replace(/%2F/gi, "/").replace(/\/$/, "");
  if (SECRET_PAGES.includes(page) && names[0]) {
    return `#/secrets/${path}${/^\d+$/.test(version) ? `?version=${version}` : ""}`;
  }
  if (!page || [...SECRET_PAGES, "list", "create"].includes(page)) return `#/secrets/${path}/`;
  return page === "configuration" ? `#/engines/${mount}?tune` : "#/engines";
}

/** `access/MOUNT/item/TYPE/PAGE/NAME` */
function access(/** @type {string[]} */ [mount, section, , page, name]) {
  if (!mount || ["mfa", "leases", "identity", "namespaces"].includes(mount)) return "#/auth";
  if (section === "configuration") return `#/auth/${mount}?tune`;
  if (section && section !== "item") return "#/auth";
  return `#/auth/${mount}${page === "create" ? "?new" : name ? `/${name}` : ""}`;
}

/** @param {string[]} segments */
function settings([section, page, mount]) {
  if (section === "mount-secret-backend") return "#/engines?new";
  if (section === "secrets") return "#/engines";
  if (section !== "auth") return "#/cluster";
  if (page === "enable") return "#/auth?new";
  return mount ? `#/auth/${mount}?tune` : "#/auth";
}

export {};
