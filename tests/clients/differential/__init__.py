"""Sends random policies and requests to Holdfast and OpenBao and compares the results.

`areas` lists the routes under test, `cases` generates inputs, `target` runs one on a
server, and `campaign` compares and shrinks. To cover a new route, add it to `areas`."""
