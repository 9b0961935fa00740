// client.mjs MODULE SOCKET: prints the names of an agent's VMs, asked through a client that was generated from docs/openapi.json.

import { request } from "node:http";

const [module, socketPath] = process.argv.slice(2);
const { Api } = await import(module);

/** `fetch` over the agent's socket. */
const customFetch = (path, { method, body }) =>
  new Promise((done, failed) => {
    const answered = async answer => done(new Response(Buffer.concat(await answer.toArray()), { status: answer.statusCode }));
    request({ socketPath, path, method }, answered).on("error", failed).end(body);
  });

const { v1 } = new Api({ customFetch });
for (const { uuid } of (await v1.vmList()).data) console.log((await v1.vmShow(uuid)).data.name);
