// Decides whether a request may read its range, before nginx looks into the cache.
// nokv/objects/cache/passes.py makes passes, and nokv/objects/read_tickets.py makes tickets.
import crypto from "crypto";
import fs from "fs";

const SIGNING_KEY = Buffer.from("@key", "hex");
const HEADER_VERSION = 5;
const BODY_START_AT = 56;

function sign(key, text) {
    return crypto.createHmac("sha256", key).update(text).digest("hex");
}

// It takes the same time wherever they differ.
function beginsWith(right, given) {
    let difference = 0;
    for (let at = 0; at < given.length; at++) {
        difference |= right.charCodeAt(at) ^ given.charCodeAt(at);
    }
    return difference === 0;
}

// Return the key of the client's tickets, or null if the pass is forged or has expired.
function keyIn(text) {
    const pass = /^(\d{1,12}) ([0-9a-f]{64}) ([0-9a-f]{64})$/.exec(text);
    if (!pass || Number(pass[1]) * 1000 <= Date.now()) {
        return null;
    }
    const mask = Buffer.from(sign(SIGNING_KEY, `mask ${pass[2]}`), "hex");
    const key = Buffer.from(pass[3], "hex");
    for (let at = 0; at < key.length; at++) {
        key[at] ^= mask[at];
    }
    const right = sign(SIGNING_KEY, `pass ${pass[1]} ${key.toString("hex")}`);
    return beginsWith(right, pass[2]) ? key : null;
}

// Return the offset up to which the tickets, in ascending order, cover all bytes from `start`.
function coveredEnd(r, key, name, start) {
    let end = start;
    (r.headersIn["X-Tickets"] || "").split(",").every((text) => {
        const ticket = /^(\d{1,9}):(\d{1,9}):([0-9a-f]{32})$/.exec(text);
        if (!ticket || Number(ticket[1]) > end) {
            return false;
        }
        const right = sign(key, `${name} ${ticket[1]}:${ticket[2]} ${r.headersIn["X-Shape"]}`);
        if (!beginsWith(right, ticket[3])) {
            return false;
        }
        end = Math.max(end, Number(ticket[1]) + Number(ticket[2]));
        return true;
    });
    return end;
}

// Return the number of bytes that the request may read; 0 refuses it.
function allowedBytes(r) {
    const name = /^\/blocks\/@volume\/([0-9a-f.\/-]+)$/.exec(r.uri);
    // With If-Range or a second Range, nginx can send the whole object.
    const ranges = r.rawHeadersIn.filter((header) => /^(if-)?range$/i.test(header[0]));
    const range = /^bytes=(\d{1,9})-(\d{1,9})$/.exec(r.headersIn["Range"] || "");
    const key = keyIn(r.headersIn["X-Pass"] || "");
    if (r.method !== "GET" || !name || ranges.length !== 1 || !range || !key) {
        return 0;
    }
    const start = Number(range[1]);
    const end = Number(range[2]) + 1;
    return start < end && end <= coveredEnd(r, key, name[1], start) ? end - start : 0;
}

// Return the length of the object in a cache file: see ngx_http_file_cache_header_t.
// Return null for another version of that header. The client still verifies the bytes.
function storedBytes(uri) {
    const name = crypto.createHash("md5").update(uri).digest("hex");
    const file = fs.openSync(`objects/${name.slice(30)}/${name.slice(28, 30)}/${name}`, "r");
    try {
        const head = Buffer.alloc(BODY_START_AT + 2);
        fs.readSync(file, head, 0, head.length, 0);
        if (head.readUInt32LE(0) !== HEADER_VERSION) {
            return null;
        }
        return fs.fstatSync(file).size - head.readUInt16LE(BODY_START_AT);
    } finally {
        fs.closeSync(file);
    }
}

// Close the connection if a cache file is damaged, so that the client asks for a refill. nginx
// would send other bytes than the range, or none at all.
function checkAnswer(r) {
    const isHit = r.variables.upstream_cache_status === "HIT";
    if (isHit || r.status === 200) {
        const length = parseInt(r.headersIn["X-Shape"], 10);
        const hasLength = r.status === 200 && Number(r.headersOut["Content-Length"]) === length;
        const stored = hasLength && isHit ? storedBytes(r.uri) : null;
        if (!hasLength || (stored !== null && stored !== length)) {
            throw Error("the object is damaged");
        }
    }
}

export default { allowedBytes, checkAnswer };
