"""A scripted model on localhost:8000, with the APIs of OpenAI and Gemini.

For a prompt with `[run COMMAND]`, it calls the agent's shell, and then repeats the output. In the
command, `TOPICS` stands for the words that the conversation has named by `[topic WORD]`.
For `[say TEXT]`, it answers with that text. The program returns when the server listens.
"""

from __future__ import annotations

import json
import os
import re
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]

SHELLS = {"exec_command": "cmd", "bash": "command", "run_shell_command": "command"}
"""The tools of Codex, OpenCode and Gemini CLI that run a command, and their parameter."""


def decide(messages: list[Json], tools: list[Json]) -> str | Json:
    """Return the answer to the last message: a text, or a call of a tool."""
    last = [one for one in messages if one.get("role") != "system"][-1]
    text = last.get("content") or last.get("output") or ""
    if not isinstance(text, str):
        text = "".join(part.get("text", "") for part in text)
    if last.get("role") != "user":
        return f"The command has ended: {text}"
    if found := re.search(r"(?s)\[say (.*)\]", text):
        return found[1]
    if found := re.search(r"(?s)\[run (.*)\]", text):
        topics = dict.fromkeys(re.findall(r"\[topic (\w+)\]", json.dumps(messages)))
        command = found[1].replace("TOPICS", "-".join(topics))
        for name in SHELLS.keys() & {tool.get("function", tool).get("name") for tool in tools}:
            return {"name": name, "arguments": json.dumps({SHELLS[name]: command})}
    return "Done"


def respond(request: Json, number: str) -> list[Json]:
    answer = decide(request["input"], request.get("tools", []))
    if isinstance(answer, str):
        content = [{"type": "output_text", "text": answer}]
        item = {"type": "message", "role": "assistant", "content": content}
    else:
        waiting = json.loads(answer["arguments"]) | {"yield_time_ms": 30_000}
        answer["arguments"] = json.dumps(waiting)
        item = {"type": "function_call", "call_id": number, **answer}
    return [
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": {"id": number}},
    ]


def complete(request: Json, number: str) -> list[Json]:
    answer = decide(request["messages"], request.get("tools", []))
    message: Json = {"role": "assistant", "content": answer}
    if not isinstance(answer, str):
        call = {"index": 0, "id": number, "type": "function", "function": answer}
        message |= {"content": None, "tool_calls": [call]}
    reason = "stop" if message["content"] else "tool_calls"
    choice = {"delta" if request.get("stream") else "message": message, "finish_reason": reason}
    return [{"id": number, "model": request["model"], "choices": [{"index": 0, **choice}]}]


def generate(request: Json, number: str) -> list[Json]:
    messages = []
    for content in request["contents"]:
        for part in content["parts"]:
            if result := part.get("functionResponse"):
                messages.append({"role": "tool", "output": json.dumps(result["response"])})
            else:
                messages.append({"role": content.get("role"), "content": part.get("text")})
    tools = [one for tool in request.get("tools", []) for one in tool["functionDeclarations"]]
    answer = decide(messages, tools)
    part: Json = {"text": answer}
    if not isinstance(answer, str):
        part = {"functionCall": {"name": answer["name"], "args": json.loads(answer["arguments"])}}
    candidate = {"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}
    return [{"responseId": number, "candidates": [candidate]}]


class Model(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        key = self.headers["x-goog-api-key"] or self.headers["Authorization"] or ""
        if key.removeprefix("Bearer ") != os.environ["OPENAI_API_KEY"]:
            self.send_error(401)
            return
        answer = generate if "contents" in request else respond if "input" in request else complete
        events = answer(request, uuid.uuid4().hex)
        kind, body = "application/json", json.dumps(events[0])
        if request.get("stream") or self.path.endswith("alt=sse"):
            kind, body = "text/event-stream", "".join(f"data: {json.dumps(e)}\n\n" for e in events)
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.end_headers()
        self.wfile.write(body.encode())


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 8000), Model)
    if not os.fork():
        server.serve_forever()
