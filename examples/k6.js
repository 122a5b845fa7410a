// A load test over gRPC for k6. Each user writes a record and reads it, ten times a second at most, and never retries.
//
//     k6 run --vus 100 --duration 5m examples/k6.js

import { sleep } from "k6";
import encoding from "k6/encoding";
import { Counter } from "k6/metrics";
import grpc from "k6/net/grpc";

const GATEWAYS = (__ENV.EVENKEEL_GATEWAY || "127.0.0.1:26500").split(",");
const KEYS_PER_USER = 10;
const PAUSE_SECONDS = 0.1;
// k6 takes the fields of type `bytes` in Base64.
const VALUE = encoding.b64encode("v".repeat(256));

export const options = {
  vus: 100,
  duration: "5m",
  thresholds: { failed_requests: ["count==0"] },
};

const failedRequests = new Counter("failed_requests");
// Each user has its own copy of these.
const client = new grpc.Client();
let isConnected = false;

function call(method, request) {
  const response = client.invoke(`evenkeel.${method}`, request, { timeout: "15s" });
  if (response.status !== grpc.StatusOK) throw new Error(`${method}: ${response.error.message}`);
}

export default function () {
  try {
    if (!isConnected) {
      // With reflection, k6 needs no .proto file.
      client.connect(GATEWAYS[__VU % GATEWAYS.length], { plaintext: true, reflect: true });
      isConnected = true;
    }
    const key = encoding.b64encode(`k6/${__VU}/${__ITER % KEYS_PER_USER}`);
    call("v1.Records/Put", { key, value: VALUE });
    call("v2.Records/Get", { key });
  } catch (error) {
    failedRequests.add(1);
    console.warn(`${error}`);
  }
  sleep(PAUSE_SECONDS);
}
