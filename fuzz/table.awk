# One row for each log of `make fuzz`. A log can hold several runs.
function row() {
    if (target != "") printf form, target, loaded, runs, cpu, cpu ? int(runs / cpu) : "-", edges, result
}
BEGIN {
    form = "%-14s %13s %12s %12s %15s %7s  %s\n"
    printf form, "target", "inputs loaded", "executions", "CPU seconds", "per CPU second", "edges", "result"
}
FNR == 1 {
    row()
    target = FILENAME
    sub(/.*\//, "", target)
    sub(/\.log$/, "", target)
    loaded = runs = cpu = edges = 0
    result = "FAILED"
}
/^INFO: seed corpus: files:/ { if (!runs) loaded = $5; result = "FAILED" }
$3 == "cov:" { edges = $4 }
/^Done [0-9]+ runs/ { result = "ok" }
/^stat::number_of_executed_units/ { runs += $2 }
/^(user|sys) / { cpu += $2 }
END { row() }
