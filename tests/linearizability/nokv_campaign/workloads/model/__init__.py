"""The workload that the reference model judges.

- `calls.py`: what clients ask, and how the history records it.
- `clients.py`: the workload, which makes these calls with the SDK.
- `dying.py`: a client that dies between upload and commit.
- `oracle.py`: the model's answer to each call.
- `replay.py`: the search for one order in which all answers are the model's.
"""
