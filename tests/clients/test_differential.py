"""Holdfast never allows a request that OpenBao denies. `make differential` runs more seeds."""

import os

from differential.campaign import Campaign
from differential.target import Target


def test_random_requests_have_openbaos_verdict_and_effect(fresh_cluster):
    clusters = [fresh_cluster(1, kind=kind) for kind in ("holdfast", "openbao")]
    campaign = Campaign(*(Target(each.nodes[0].port, each.root_token) for each in clusters))
    first, end = map(int, os.environ.get("DIFFERENTIAL_SEEDS", "0..16").split(".."))
    for seed in range(first, end):
        campaign.run(seed)
    print(*(f"{count:8} {verdict}" for verdict, count in campaign.counts.most_common()), sep="\n")
    print(*campaign.reports.values(), sep="\n")
    assert not campaign.reports
    if end - first >= 10:
        assert min(campaign.counts["both allow"], campaign.counts["both refuse"]) > end - first
