// Starts polling and redraws the panels after each response.

import * as account from "./account.js";
import { byId } from "./dom.js";
import * as download from "./download.js";
import * as folders from "./folders.js";
import * as graphs from "./graphs.js";
import * as init from "./init.js";
import * as join from "./join.js";
import * as members from "./members.js";
import * as mounts from "./mounts.js";
import * as policies from "./policies.js";
import { updates } from "./poll.js";
import * as replication from "./replication.js";
import * as restore from "./restore.js";
import * as schedules from "./schedules.js";
import * as session from "./session.js";
import { node } from "./state.js";
import * as summary from "./summary.js";
import * as timeline from "./timeline.js";
import * as unseal from "./unseal.js";
import * as usage from "./usage.js";
import * as views from "./views.js";

const PANELS = [
  summary, init, unseal, join, session, members, download, restore, replication, views, timeline, graphs,
  usage, schedules, folders, mounts.engines, mounts.methods, policies.screen, account,
];

updates.addEventListener("change", render);
addEventListener("hashchange", render);
session.resume();

function render() {
  if (!node.reading.value && !node.reading.error) return;
  const focused = document.activeElement;
  for (const panel of PANELS) panel.render();
  // If the focused control has gone, keyboard navigation restarts at the top of the content.
  if (focused && !focused.checkVisibility()) byId("main").focus({ preventScroll: true });
}
