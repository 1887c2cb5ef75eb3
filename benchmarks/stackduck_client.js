// A StackDuck client that is not Python:  node stackduck_client.js HOST:PORT JOBS IN_FLIGHT
// Prints one JSON object: enqueue_ms (one after the other, sorted), and how many it enqueued and consumed a second.
'use strict';

const path = require('node:path');
const { performance } = require('node:perf_hooks');

const ROOT = path.join(__dirname, '..');
const modules = path.join(__dirname, 'node_modules');
const grpc = require(path.join(modules, '@grpc', 'grpc-js'));
const loader = require(path.join(modules, '@grpc', 'proto-loader'));

const [address, jobsText, inFlightText] = process.argv.slice(2);
const [jobs, inFlight] = [Number(jobsText), Number(inFlightText)];
const JOB = { job_type: 'node', payload: JSON.stringify({ text: 'x'.repeat(190) }), priority: 1 };

const definition = grpc.loadPackageDefinition(
  loader.loadSync(path.join(ROOT, 'tq', 'proto', 'stackduck.proto'), { keepCase: true }),
);
const client = new definition.stackduck.StackDuckService(address, grpc.credentials.createInsecure());

function call(method, request) {
  return new Promise((resolve, reject) => {
    client[method](request, (error, answer) => {
      if (error || !answer.success) reject(error || new Error(answer.error_message));
      else resolve(answer);
    });
  });
}

async function oneByOne(count) {
  const waits = [];
  for (let n = 0; n < count; n += 1) {
    const began = performance.now();
    await call('EnqueueJob', JOB);
    waits.push(performance.now() - began);
  }
  return waits;
}

async function enqueueMany() {
  let left = jobs;
  const began = performance.now();
  await Promise.all(
    Array.from({ length: inFlight }, async () => {
      while (left > 0) {
        left -= 1;
        await call('EnqueueJob', JOB);
      }
    }),
  );
  return (jobs * 1000) / (performance.now() - began);
}

function consume(count) {
  const began = performance.now();
  return new Promise((resolve, reject) => {
    let done = 0;
    const stream = client.ConsumeJobs({ worker_id: 'node', job_types: [JOB.job_type] });
    stream.on('error', (error) => done < count && reject(error));
    stream.on('data', ({ job }) => {
      call('CompleteJob', { job_id: job.id }).then(() => {
        done += 1;
        if (done === count) {
          resolve((count * 1000) / (performance.now() - began));
          stream.cancel();
        }
      }, reject);
    });
  });
}

async function main() {
  const single = jobs / 10;
  await oneByOne(single / 10);
  const waits = (await oneByOne(single)).sort((a, b) => a - b);
  const enqueued = await enqueueMany();
  const consumed = await consume(jobs + single + single / 10);
  process.stdout.write(`${JSON.stringify({ enqueue_ms: waits, enqueued, consumed })}\n`);
  client.close();
}

main();
