// Runs a command in a copy of a directory and prints its stdout, with grpc-js. See docs/user/clients.md.
const { execFileSync } = require("node:child_process");
const { createHash, randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { setTimeout } = require("node:timers/promises");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [servers, authority, workspace, directory, commandLine] = process.argv.slice(2);
const files = ["trainyard/v1/services.proto", "trainyard/v1/inside.proto"];
const format = { includeDirs: [`${__dirname}/../../proto`], longs: Number, enums: String, defaults: true };
const api = grpc.loadPackageDefinition(loader.loadSync(files, format)).trainyard.v1;
const credentials = grpc.credentials.createSsl(readFileSync(authority));
const token = new grpc.Metadata();
token.set("authorization", `Bearer ${process.env.TRAINYARD_TOKEN}`);
const options = {
  // Node.js refuses an IP address as the server name. Every scheduler's certificate has this name.
  "grpc.ssl_target_name_override": "member.trainyard",
  // Only a ping, or a deadline for connecting, reveals a frozen scheduler.
  "grpc.keepalive_time_ms": 3000,
  "grpc.keepalive_timeout_ms": 3000,
};

// Repeats a call on one scheduler after the other.
async function retry(Service, call) {
  for (const addresses = servers.split(","); ; addresses.push(addresses.shift())) {
    const client = new Service(addresses[0], credentials, options);
    try {
      const error = await new Promise((done) => client.waitForReady(Date.now() + 3000, done));
      if (!error) return await call(client);
      console.error(`${addresses[0]}: ${error.message}`);
    } catch (error) {
      if (![grpc.status.UNAVAILABLE, grpc.status.ABORTED].includes(error.code)) throw error;
      console.error(error.message);
    }
    client.close();
    await setTimeout(500);
  }
}

async function upload(storage, archive, sha256) {
  const call = storage.changeStorage(token);
  call.write({ start: { workspace, write: { context: true, size: archive.length, sha256 } } });
  for await (const { begin } of call) {
    for (let at = begin?.offset; at < archive.length; at += 65536) call.write({ data: archive.subarray(at, at + 65536) });
  }
}

// Each attempt has its own log, so the position is an attempt and an offset.
async function follow(jobs, log) {
  let job;
  for await (job of jobs.watchJob({ name: log.name }, token).on("error", () => {})) {
    for (; log.attempt <= job.attempts.length; log.attempt++, log.offset = 0) {
      try {
        for await (const chunk of jobs.streamLogs(log, token)) {
          await new Promise((done) => process.stdout.write(chunk.data, done));
          log.offset = chunk.offset + chunk.data.length;
        }
      } catch (error) {
        // The attempt started no task, or its node was lost.
        if (![grpc.status.FAILED_PRECONDITION, grpc.status.NOT_FOUND].includes(error.code)) throw error;
        console.error(error.details);
      }
    }
  }
  return job;
}

async function main() {
  const archive = execFileSync("tar", ["-C", directory, "-c", "."], { maxBuffer: 2 ** 30 });
  const sha256 = createHash("sha256").update(archive).digest();
  await retry(api.StorageService, (storage) => upload(storage, archive, sha256));
  const spec = { context: { sha256: sha256.toString("hex") }, customToolkitSettings: { commandLine } };
  // With a request ID, a repeated request creates only one job.
  const request = { parent: workspace, job: { spec }, requestId: randomUUID() };
  const { name } = await retry(api.JobService, (jobs) => promisify(jobs.createJob).call(jobs, request, token));
  const log = { name, follow: true, attempt: 1, offset: 0 };
  const job = await retry(api.JobService, (jobs) => follow(jobs, log));
  if (job.executionState !== "EXECUTION_STATE_SUCCEEDED") throw new Error(`${name}: ${job.executionInfo.errors[0].message}`);
}

main().then(() => process.exit());
