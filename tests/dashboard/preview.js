// Serves the dashboard's files on loopback with a generated cluster, so that work on the page needs no Rust build.
//
//   node tests/dashboard/preview.js NODES VOLUMES [healthy|degraded|no-quorum]
//
// The token `viewer` logs in as a viewer, and any other as an admin. Every change is refused.

import { readFileSync, readdirSync } from "node:fs";
import { createServer } from "node:http";

const [nodeCount, volumeCount] = [Number(process.argv[2] ?? 3), Number(process.argv[3] ?? 2)];
const scene = process.argv[4] ?? "degraded";
const WEB = new URL("../../cli/web/src/dashboard/web/", import.meta.url);
const GIB = 2 ** 30;
/** @type {Record<string, string>} */
const TYPES = { html: "text/html", css: "text/css", js: "text/javascript", svg: "image/svg+xml" };

/** @template T @param {number} length @param {(index: number) => T} make */
const list = (length, make) => Array.from({ length }, (_, index) => make(index));

/** A repeatable number from 0 to 1. @param {number} seed */
const noise = (seed) => Math.abs(Math.sin(seed * 12.9898) * 43758.5453) % 1;

/** @param {number} scale @param {number} second @returns {Io} */
function io(scale, second) {
  const [reads, writes] = [0, 2].map((phase) => scale * (3 - phase + Math.sin(second / 25 + phase) / 2 + noise(second + phase) / 4));
  return {
    read_iops: reads, write_iops: writes, read_bytes_per_second: reads * 16384, write_bytes_per_second: writes * 32768,
    read_latency_us: 180 + 40 * noise(second + scale), write_latency_us: 520 + 150 * noise(second - scale),
  };
}

/** @returns {Snapshot} */
function snapshot() {
  const [now, second] = [Date.now(), Math.floor(Date.now() / 1000)];
  const [down, joining] = scene === "healthy" ? ["", ""] : ["node-2", "node-3"];
  const hasQuorum = scene !== "no-quorum";
  /** @type {Finding[]} */
  const findings = down ? [{ health: "DEGRADED", cause: `${down} has been down for 42 s`, next: `run \`systemctl start md99-node\` on ${down}, or check its network` }] : [];
  /** @type {Volume[]} */
  const volumes = list(volumeCount, (index) => {
    const mirrors = list(index % 50 === 7 ? 21 : 5, (mirror) => ({
      replicas: list(3, (copy) => {
        const place = { node: `node-${(index * 7 + mirror * 3 + copy) % nodeCount + 1}`, pool: `pool-${mirror % 5 + 1}` };
        if (place.node === down) return { ...place, state: /** @type {const} */ ("missing"), cause: `${down} is down` };
        if (place.node === joining && mirror < 2) return { ...place, state: /** @type {const} */ ("resyncing"), done: noise(index + mirror + 1) };
        return { ...place, state: /** @type {const} */ ("in-sync") };
      }),
    }));
    const isSound = mirrors.every((mirror) => mirror.replicas.every((replica) => replica.state === "in-sync"));
    return {
      name: `${["postgres", "vm-images", "mail", "build-cache"][index % 4]}-${index + 1}`, size: 50 * GIB * (1 + index % 9), chunk_size: 262144,
      replicas: 3, state: !hasQuorum ? "unknown" : isSound ? "healthy" : "degraded", gateway: "gateway-1", io: io(3000 * noise(index + 1), second),
      classes: ["ssd"], backups: index % 2 ? [] : [{ repository: "offsite", unix_ms: now - now % 3_600_000, problem: null }],
      used_bytes: 40 * GIB * noise(index + 3), worst_finding: null, owner_is_local: index % 3 !== 1,
      share: index % 4 === 2 ? {
        state: "served", addresses: [`10.0.1.${index % 250}:2049`], port: 2049, allow: ["10.0.0.0/16"], trust_root: false,
        allow_read_only: [], read_only: false, any_port: false, manage_gids: false, nfs_4_2: true,
        clients: 3, size_bytes: 2 ** 36, used_bytes: 2 ** 34, reason: null,
      } : null,
      claim: index % 4 ? null : `default/data-${index + 1}`, p99_latency_us: 1900, queue_depth: 12, mirrors, findings: isSound ? [] : findings,
      snapshots: index % 2 ? { count: 0, damaged: 0, bytes: 0, origin: null, schedule: null } : {
        count: 48, damaged: 0, bytes: 9 * GIB * noise(index + 2), origin: null,
        schedule: { every_ms: 3_600_000, last_unix_ms: now - now % 3_600_000, missed: down && index % 4 ? "a replica's pool has no room" : null },
      },
      limits: index % 3 ? [] : [{ resource: "iops", direction: "total", limit: 20000, permitted: 20000, share_in_use: noise(index + 1), burst_balance: 0.7 }],
    };
  });
  /** @param {string} name @param {Member["role"]} role @param {number} index @returns {Member} */
  const member = (name, role, index) => ({
    name, role, address: `192.0.2.${index + 1}:7400`, state: name === down ? "down" : "up", zone: role === "node" ? `rack-${index % 4 + 1}` : null,
    worst_finding: null, in_maintenance: false, draining: false, io: role === "witness" || name === down ? null : io(1500, second + index),
    disks: list(role === "node" ? 5 : 0, (disk) => ({
      pool: `pool-${disk + 1}`, device: `/dev/nvme${disk}n1`, serial: `S${index}0${disk}`, model: "Example 2TB", has_smart: name !== down,
      used_percent: 3 + disk, uncorrected_errors: 0, celsius: 34 + disk, findings: [],
    })),
    pools: list(role === "node" ? 5 : 0, (pool) => ({
      name: `pool-${pool + 1}`, kind: "lvm", class: "ssd", replicas: 9, has_problem: false, worst_finding: null, io: io(300, second + pool),
      space: { capacity: 2000 * GIB, used: 1700 * GIB * noise(index + 1), allotted: 1800 * GIB },
    })),
  });
  return {
    cluster: "production", unix_ms: now, health: !hasQuorum ? "NO QUORUM" : down ? "DEGRADED" : "HEALTHY",
    stale: hasQuorum ? null : "the cluster has no quorum, so this is node-1's last known state",
    leader: hasQuorum ? "witness-1" : null, host_failures_survived: hasQuorum ? 1 : null, findings, notes: [], io: io(1500 * volumeCount, second),
    space: { capacity: nodeCount * 10000 * GIB, used: nodeCount * 4200 * GIB, allotted: nodeCount * 9000 * GIB },
    network: { hosts: list(nodeCount, (index) => ({ name: `node-${index + 1}`, reporting: down !== `node-${index + 1}` })), broken: [] },
    members: [
      ...list(nodeCount, (index) => member(`node-${index + 1}`, "node", index)),
      member("witness-1", "witness", 100), member("witness-2", "witness", 101), member("gateway-1", "gateway", 102),
    ],
    volumes,
    rebuilds: volumes.flatMap(({ name, mirrors }) => {
      const parts = mirrors.flatMap((mirror) => mirror.replicas).filter((replica) => replica.state === "resyncing");
      const rebuild = { volume: name, node: joining, kind: "resync", replicas: parts.length, bytes_per_second: 2e8, eta_ms: 95_000, waiting: null };
      return parts.length ? [{ ...rebuild, done: parts[0].done ?? 0 }] : [];
    }),
    initiators: volumes.map(({ name }, index) => ({
      name: `iqn.2004-10.com.example:host-${index + 1}`, alias: `host-${index + 1}`, address: `198.51.100.${index % 250 + 1}:50412`, volume: name,
      gateway: "gateway-1", read_only: false, age_ms: 9e6 * noise(index + 1),
    })),
    events: list(120, (index) => ({
      unix_ms: now - now % 60_000 - index * 977_000, severity: index % 4 ? "info" : "warning", volume: "postgres-1", node: "node-3", caller: null,
      message: index % 4 ? "the replica on node-3 is in sync again" : "the replica on node-3 left the in-sync set: connection lost",
    })),
  };
}

/** @returns {Point[]} */
const points = () => list(300, (index) => {
  const second = Math.floor(Date.now() / 1000) - 299 + index;
  return [second * 1000, ...Object.values(io(1500 * volumeCount, second))];
});

/** @template T @param {T[]} items */
const page = (items) => ({ items, next: null });

/** The REST API's answer to a GET. @param {string} resource @param {boolean} isViewer */
function api(resource, isViewer) {
  const [kind, name, part] = resource.split("/");
  const hourMs = Date.now() - Date.now() % 3_600_000;
  const iqn = `iqn.2026-11.io.md99:${name}`;
  /** @type {Record<string, () => unknown>} */
  const answers = {
    whoami: () => ({ name: "browser", role: isViewer ? "viewer" : "admin" }),
    live: () => (name ? points() : snapshot()),
    jobs: () => page(scene === "healthy" ? [] : [{
      id: "drain:node-1", kind: "drain", title: "the drain of node-1", volume: null, state: "running", progress: 0.4, eta_ms: 340_000,
      summary: "6 replicas left", cancellable: true,
    }]),
    nodes: () => ({ name, maintenance: false, draining: false, stop_risks: [] }),
    volumes: () => ({ name, labels: { team: "databases" }, limits: { iops: 20000, bandwidth: 0 } }),
    snapshots: () => page(list(48, (index) => ({
      volume: name, name: index % 15 ? `auto-${index}` : `release-${index}`, created_unix_ms: hourMs - (47 - index) * 3_600_000, size_bytes: 50 * GIB,
      clones: index === 45 ? ["vm-images-2"] : [], keep_until_unix_ms: index === 45 ? hourMs + 1e9 : null, scheduled: index % 15 > 0, damaged: false, pending: false,
    }))),
    schedule: () => ({ every_ms: 3_600_000, keep_last: 0, keep_hourly: 48, keep_daily: 30, keep_weekly: 0, when_full: "refuse", together_with: [] }),
    access: () => ({
      restricted: true,
      initiators: [{ initiator: "iqn.2004-10.com.example:host-1", networks: ["198.51.100.0/24"], read_only: false, chap_user: "host-1", mutual_chap_user: null }],
    }),
    connection: () => ({
      iqn, portals: [{ gateway: "gateway-1", address: "192.0.2.103:3260", role: "owner" }], url: `iscsi://192.0.2.103:3260/${iqn}/0`,
      command: `cluster connect-volume ${name}`,
    }),
  };
  return answers[part ?? kind]?.() ?? null;
}

const server = createServer((request, response) => {
  const name = (request.url ?? "/").split("?")[0].slice(1) || "index.html";
  if (request.method !== "GET") response.writeHead(409).end(JSON.stringify({ detail: "the preview changes nothing", next: "use `cluster dev up`" }));
  else if (name.startsWith("api/v1/")) response.end(JSON.stringify(api(name.slice("api/v1/".length), request.headers.authorization === "Bearer viewer")));
  else if (name.startsWith("api/")) response.end(JSON.stringify(name === "api/snapshot" ? snapshot() : points()));
  else if (!readdirSync(WEB).includes(name)) response.writeHead(404).end();
  else response.writeHead(200, { "content-type": TYPES[name.split(".")[1]] ?? "text/plain" }).end(readFileSync(new URL(name, WEB)));
});
server.listen(0, "127.0.0.1", () => {
  console.log(`http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}/`);
});
