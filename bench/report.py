"""Formats the results as tables for people."""
from __future__ import annotations

from statistics import median
from typing import Any

from bench.archive.report import render_archive
from bench.console.report import render_console
from bench.go.report import render_go
from bench.job_report import render_hot_tenant, render_job, render_slow_urls, render_soak, render_subscriptions
from bench.mapping_report import render_mapping
from bench.neighbours.report import render_backlog, render_floors, render_neighbours, render_path
from bench.peers.report import render_peers
from bench.release_report import render_release
from bench.table import table


def render(results: dict[str, Any]) -> str:
    """Returns all tables as text."""
    parts = [_machine(results), *([_limits(results["limits"])] if "limits" in results else [])]
    for letter, section in (("a", _throughput), ("b", _round_trip), ("c", _neighbour), ("d", _memory), ("e", _failover),
                            ("f", _pick), ("g", _isolation), ("h", _changes), ("i", _transfer), ("j", _tracing),
                            ("k", _slow_receiver), ("l", _dispatch), ("m", _filters), ("n", _processes), ("o", _large),
                            ("p", _own_urls), ("q", _batches), ("r", _http_calls), ("s", render_console), ("t", render_job),
                            ("u", render_slow_urls), ("v", render_release), ("w", render_hot_tenant), ("x", render_subscriptions),
                            ("y", _customer), ("z", render_mapping), ("go", render_go), ("archive", render_archive),
                            ("neighbours", render_neighbours), ("floors", render_floors), ("path", render_path),
                            ("backlog", render_backlog),
                            ("soak", render_soak), ("peers", render_peers)):
        if letter in results:
            rounds = results.get("rounds", {}).get(letter)
            parts.append(section(results) + (f"\nThe figures of {letter} are medians of {len(rounds)} rounds." if rounds else ""))
    parts += [f"Workload {letter} FAILED: {why}" for letter, why in results["failed"].items()]
    return "\n\n".join(parts)


def _machine(results: dict[str, Any]) -> str:
    m = results["machine"]
    return (
        f"{m['cores_usable']} cores, {m['cpu']}, Linux {m['kernel']}, {m['filesystem']}, Python {m['python']}, "
        f"{'compiled' if m.get('compiled') else 'interpreted'}, "
        f"commit {m['commit'][:10]}{' with changes' if m['uncommitted_changes'] else ''}, "
        f"load before {m['load_average_before']}"
        + (", QUICK: not for comparison" if results["quick"] else ""))


def _limits(limits: dict[str, Any]) -> str:
    grpc, rocks = limits["grpc"], limits["rocksdb"]
    return table(("raw limits of this run", "messages/s", "one alone p50 ms", "p99 ms"), [
        (f"gRPC stream there and back, batches of {grpc['batch']}", grpc["messages_per_second"],
         grpc["round_trip"]["p50_ms"], grpc["round_trip"]["p99_ms"]),
        (f"RocksDB write and sync, batches of {rocks['batch']}", rocks["messages_per_second"],
         rocks["single_sync"]["p50_ms"], rocks["single_sync"]["p99_ms"])])


def _throughput(results: dict[str, Any]) -> str:
    limits = results["limits"]
    rows = []
    for r in (r for r in results["a"] if not r.get("backlog")):
        rate, cores = r["messages_per_second"], r["cores"]
        brokers = sum(v for k, v in cores.items() if k not in ("producer", "consumer"))
        rows.append((f"{r['nodes']} node{'s' if r['nodes'] > 1 else ''}, {r['queues']:,} queues", rate, r["brokers_cpu_us_per_message"],
                     rate / limits["grpc"]["messages_per_second"], rate / limits["rocksdb"]["messages_per_second"],
                     brokers, cores["producer"], cores["consumer"],
                     r["machine_cores"]["others"] + r["machine_cores"]["stolen"], r["missing"]))
    return "a  Throughput, 1 KiB, produced to acknowledged\n" + table(
        ("", "messages/s", "brokers' us/message", "of gRPC's limit", "of RocksDB's limit", "brokers' cores", "producer's", "consumer's",
         "other programs'", "missing"), rows) + "\n\n" + _backlog(results)


def _backlog(results: dict[str, Any]) -> str:
    rows = [(f"{r['nodes']} node{'s' if r['nodes'] > 1 else ''}, {r['queues']:,} queues",
             *(phase[key] for phase in (r, r["store"], r["drain"]) for key in ("messages_per_second", "brokers_cpu_us_per_message")),
             r["missing"]) for r in results["a"] if r.get("backlog")]
    return "a  A backlog of one message in each queue, stored first and then drained\n" + table(
        ("", "messages/s", "brokers' us/message", "stored/s", "us to store", "drained/s", "us to drain", "missing"), rows)


def _round_trip(results: dict[str, Any]) -> str:
    limits = results["limits"]
    floor = limits["grpc"]["round_trip"]["p50_ms"] + limits["rocksdb"]["single_sync"]["p50_ms"]
    rows = []
    for r in results["b"]:
        for key, what in (("produced", "stored"), ("delivered", "delivered"), ("settled", "acknowledgement confirmed")):
            rows.append((f"{r['nodes']} node{'s' if r['nodes'] > 1 else ''}, sent until {what}", r[key]["p50_ms"],
                         r[key]["p99_ms"], r[key]["p50_ms"] / floor))
    return "b  Round trip of one message while nothing else happens\n" + table(
        ("", "p50 ms", "p99 ms", "p50 of raw gRPC + sync"), rows)


def _neighbour(results: dict[str, Any]) -> str:
    c = results["c"]
    rows = []
    for key, what in (("to_handler", "sent until its handler starts"), ("to_stored", "sent until stored")):
        for phase, when in (("before", "before the burst"), ("while_dumping", "while the burst is stored"),
                            ("during", "from the burst on")):
            one = c[key][phase]
            rows.append((f"{what}, {when}", one["count"], one["p50_ms"], one["p99_ms"], one["max_ms"]))
    return (f"c  100 quiet tenants beside one that sends 50,000 messages at once (stored in {c['burst_stored_seconds']} s; "
            f"backlog at the end {c['burst_backlog_at_end']:,}; {c['handled_per_second']:,} handled/s of 1,000)\n"
            + table(("quiet tenants", "messages", "p50 ms", "p99 ms", "max ms"), rows))


def _customer(results: dict[str, Any]) -> str:
    rows = []
    for r in results["y"]:
        made, alone, beside = r["calls"].get("OK", 0), r["alone"]["waits"], r["beside"]["waits"]
        rows.append((r["changes"], made, sum(r["calls"].values()) - made, r["beside"]["per_second"], beside["p50_ms"], beside["p99_ms"],
                     alone["p99_ms"], round(beside["p99_ms"] / alone["p99_ms"], 2), r["beside"]["cores"]))
    return ("y  100 quiet tenants beside a customer's token that makes calls without a break\n"
            + table(("its calls", "made", "refused", "quiet messages/s", "p50 ms", "p99 ms", "p99 alone", "ratio", "node's cores"), rows))


def _memory(results: dict[str, Any]) -> str:
    rows = []
    for r in results["d"]:
        for turn in ("first", "second"):
            rows.append((f"{r['queues']:,} queues, {turn} round", r["rss_fresh"] / 1e6, r["warm_rss_drained"] / 1e6,
            r[f"{turn}_rss_full"] / 1e6,
                         r[f"{turn}_rss_drained"] / 1e6, r[f"{turn}_bytes_per_full_queue"],
                         r[f"{turn}_bytes_per_emptied_queue"]))
    return "d  Memory of the broker, one message of 100 B per queue\n" + table(
        ("", "fresh MB", "warm MB", "full MB", "drained MB", "B per full queue", "B per emptied queue"), rows)


def _failover(results: dict[str, Any]) -> str:
    e = results["e"]
    rows = []
    for key, what in (("all", "all queues"), ("affected", f"{e['queues_affected']} queues that the killed node led"),
                      ("others", "other queues"), ("around_restart", "all queues, around the restart")):
        one = e[key]
        if one["messages"]:
            rows.append((what, one["send_to_stored_max"], one["send_to_delivered_max"], one["delivery_gap_overall"],
                         one["delivery_gap_of_worst_queue"], one["delivery_gap_of_median_queue"]))
    restart = e["restart"]
    return "\n".join([
        f"e  The leader of {e['shards_led_by_victim']} shards is killed at 2,000 messages/s: {e['sent']:,} sent, "
        f"{e['sends_failed']} sends failed, {e['lost']} lost, {e['stored_twice']} stored twice, {e['reordered']} "
        f"reordered, {e['misplaced']} misplaced, {e['redelivered']} redelivered",
        table(("seconds", "longest to stored", "longest to delivered", "delivery gap overall", "of worst queue",
               "of median queue"), rows),
        f"Started again after {restart['down_seconds']} s, it answered after {restart['answers_after_seconds']} s and had "
        f"caught up after {restart['caught_up_after_seconds']} s; leaders were back after "
        f"{restart['leaders_back_after_seconds'] or '(not)'} s."])


def _changes(results: dict[str, Any]) -> str:
    h = results["h"]
    rows = [(one["change"], f"{one['seconds']:.1f}", one["send_to_stored_max"], one["send_to_delivered_max"],
             one["delivery_gap_of_worst_queue"]) for one in h["changes"]]
    return (f"h  A cluster changes at {h['per_second']:.0f} messages/s of 1 KiB in {h['queues']} queues: {h['sent']:,} sent, "
            f"{h['sends_failed']} sends failed, {h['lost']} lost, {h['stored_twice']} stored twice, {h['reordered']} reordered, "
            f"{h['redelivered']} redelivered\n"
            + table(("change", "took s", "longest to stored s", "longest to delivered s", "delivery gap of worst queue s"), rows))


def _transfer(results: dict[str, Any]) -> str:
    i = results["i"]
    rows = [(side, before / 1e6, peak / 1e6, (peak - before) / 1e6) for side, before, peak in (
        ("the node that sends it", i["sender_rss_before"], i["sender_rss_peak"]),
        ("the node that receives it", i["rss_fresh"], i["receiver_rss_peak"]))]
    return (f"i  A shard of {i['shard_bytes'] / 1e6:,.0f} MB, {i['messages']:,} messages, moves to a node that joins: "
            f"{i['seconds']} s, {i['megabytes_per_second']} MB/s, a voter after {i['until_voter_seconds']} s; killed with "
            f"{i['receiver_bytes_at_kill'] / 1e6:,.0f} MB of a first attempt: {'state is clean' if i['clean'] else 'state is NOT CLEAN'}\n"
            + table(("resident memory", "before MB", "peak MB", "growth MB"), rows))


def _tracing(results: dict[str, Any]) -> str:
    j = results["j"]
    rows = [(what, median(j["per_second"][name]), j["cost_percent"].get(name, {}).get("median"), j["cost_percent"].get(name, {}).get("low"),
             j["cost_percent"].get(name, {}).get("high"), j["bars_percent"].get(name), median(j["cpu_us_per_message"][name]),
             j["cpu_percent"].get(name, {}).get("median"))
            for name, what in (("bare", "neither metrics nor traces"), ("off", "metrics, scraped each second"),
                               ("unsampled", "and traces, nothing sampled"),
                               ("sampled", f"and traces, one of {j['sampled_every']} sampled"))]
    return (f"j  What metrics and traces cost one node, {j['rounds']} rounds of {j['seconds']:g} s each in turn; the collector got "
            f"{j['collector']['bytes'] / 1e6:,.1f} MB in {j['collector']['requests']:,} requests\n"
            + table(("", "messages/s", "cost %", "low quartile", "high quartile", "allowed", "node's us/message", "us cost %"), rows)
            + "\nMetrics are compared with neither, traces with metrics alone.")


def _pick(results: dict[str, Any]) -> str:
    best = {(r["limited"], r["queues"]): r["fastest_round"] for r in results["f"]}
    rows = [(f"{r['queues']:,} queues ready" + ", limits" * r["limited"], r["nanoseconds"], r["fastest_round"], r["slowest_round"],
             r["fastest_round"] / best[r["limited"], 10], r["fastest_round"] / best[False, r["queues"]]) for r in results["f"]]
    return "f  The scheduler's work for one lease: pick, charge, settle, make the queue ready again\n" + table(
        ("", "ns", "fastest round", "slowest round", "vs 10 queues", "vs no limits"), rows)


def _isolation(results: dict[str, Any]) -> str:
    g = results["g"]
    rows = [(f"{p['dead']} of {g['destinations']} destinations dead", p["per_second"], ratio, p["p50_ms"], p["p99_ms"], p99, p["max_ms"])
            for p, ratio, p99 in zip(g["phases"], g["throughput_ratio"], g["p99_ratio"], strict=True)]
    return "g  The five destinations that stay healthy, from send to their endpoint\n" + table(
        ("", "delivered/s", "of before", "p50 ms", "p99 ms", "times before", "max ms"), rows)


def _slow_receiver(results: dict[str, Any]) -> str:
    k = results["k"]
    rows = [(what, k[phase]["count"], k[phase]["p50_ms"], k[phase]["p99_ms"], k[phase]["max_ms"])
            for phase, what in (("before", "before the burst"), ("after", "from the burst on"))]
    return (f"k  Quiet tenants of a destination whose receiver takes {k['receiver_ms']:.0f} ms, from send until arrival; another tenant"
            f" sends 20,000 events at once (delivered at {k['burst_per_second']}/s)\n"
            + table(("", "events", "p50 ms", "p99 ms", "max ms"), rows)
            + f"\nAllowed are p50 {k['bars_ms']['p50_ms']} ms and p99 {k['bars_ms']['p99_ms']} ms. Of the quiet tenants' events,"
            f" {k['missing']} had not arrived {k['last_seconds']:.0f} s after the last one was sent.")


def _filters(results: dict[str, Any]) -> str:
    m = results["m"]
    rows = [(what, m[phase]["count"], m[phase]["p50_ms"], m[phase]["p99_ms"], m[phase]["max_ms"])
            for phase, what in (("before", "alone"), ("during", f"beside {m['floods']} that keep the filters busy"))]
    return (f"m  Quiet producers beside a route with {m['targets']} of the most expensive filters, from send until stored\n"
            + table(("", "messages", "p50 ms", "p99 ms", "max ms"), rows)
            + f"\nThe p99 is {m['p99_ms_more']} ms higher than alone; {m['bar_ms']:.0f} ms are allowed.")


def _processes(results: dict[str, Any]) -> str:
    def shape(r: dict[str, Any]) -> str:
        return f"{r['nodes']} x {r['processes']} processes, {r['shards']:,} shards"

    loaded = [(shape(r), r["messages_per_second"], r["brokers_cpu_us_per_message"], r["capacity"], r["missing"])
              for r in results["n"]["loaded"]]
    idle = [(shape(r), r["cpu_percent"], r["cpu_percent_max"], r["pss_mb"], r["rss_mb"]) for r in results["n"]["idle"]]
    return ("n  Processes and shards under load\n"
            + table(("", "messages/s", "brokers' us/message", "messages/s with a core for each", "missing"), loaded)
            + "\n\nn  One process at rest\n" + table(("", "% of a core", "the busiest", "MB (PSS)", "MB (RSS)"), idle))


def _large(results: dict[str, Any]) -> str:
    found = results["o"]
    rows = [(what, *(r[key] for r in found)) for key, what in (
        ("formed_seconds", "s until all shards are in place"), ("cpu_percent", "idle: % of a core for a process"),
        ("pss_mb", "idle: MB for a process"), ("one_credit_ms", "ms until delivered, credit 1"), ("delivered_ms", "the same under load"),
        ("client_connections", "client's connections"), ("client_mb", "client's MB"), ("longest_seconds", "longest wait in s"),
        ("sent", "sent"), ("missing", "missing"), ("reordered", "reordered"))]
    rows += [(f"{phase}: {what}/s of a process", *(r[phase][what] for r in found))
             for phase in ("idle", "loaded") for what in sorted(found[0][phase])]
    return "o  Large clusters\n" + table(("nodes x processes", *(f"{r['nodes']} x {r['processes']}" for r in found)), rows)


def _dispatch(results: dict[str, Any]) -> str:
    rows = []
    for r in results["l"]:
        cpu = r["cpu_us_per_request"]
        idle = f", {r['idle']:,} idle" if r.get("idle") else ""
        rows.append((f"{r['destinations']:,} destination{'s' if r['destinations'] > 1 else ''}{idle}", r["requests_per_second"],
                     r["requests_per_second"] / r["receiver_requests_per_second_max"], cpu["dispatcher"], cpu["node"], cpu["receiver"],
                     r["first_after_seconds"], r["dispatcher_rss_bytes"] / 1e6, r["doubled"], r["reordered"], r["missing"]))
    return f"l  One dispatcher delivers a backlog of {results['l'][0]['messages']:,} to a receiver that answers at once\n" + table(
        ("", "requests/s", "of receiver's limit", "dispatcher us each", "node's", "receiver's", "first after s", "dispatcher MB", "doubled",
         "reordered", "missing"), rows)


def _own_urls(results: dict[str, Any]) -> str:
    rows = [("a URL for each" if r["own_urls"] else "one URL for all", r["configure_seconds"], r["node_start_seconds"],
             r["first_after_seconds"], *(size / 1e6 for size in r["rss_bytes"].values()), r["events_per_second"],
             r["cpu_us_per_event"]["dispatcher"], r["cpu_us_per_event"]["node"], r["wrong"]) for r in results["p"]]
    return f"p  {results['p'][0]['tenants']:,} tenants of one destination have an event each\n" + table(
        ("", "configured in s", "node starts in s", "first after s", "node MB at rest", "at work", "dispatcher MB", "events/s",
         "dispatcher us each", "node's", "wrong"), rows)


def _batches(results: dict[str, Any]) -> str:
    singly = {r["queues"]: r for r in results["q"] if not r["batch"]}
    rows = []
    for r in results["q"]:
        cpu, single = r["cpu_us_per_event"], singly[r["queues"]]
        kind = "an answer for each" if r["partial"] else "batches" if r["batch"] else "single events"
        rows.append((f"{r['queues']:,} keys, {kind}", r["events_per_request"], r["events_per_second"],
                     r["events_per_second"] / single["events_per_second"], cpu["dispatcher"],
                     single["cpu_us_per_event"]["dispatcher"] / cpu["dispatcher"], cpu["node"], r["wrong"]))
    return "q  One dispatcher delivers a backlog of ten tenants\n" + table(
        ("", "events/request", "events/s", "times single", "dispatcher us each", "times cheaper", "node's us", "wrong"), rows)


def _http_calls(results: dict[str, Any]) -> str:
    names = {"nothing": "raw limit: a request that does nothing", "send": "send {}", "receive": "receive {}, and settle"}
    rows = [(names[r["kind"]].format(r["size"]), r["requests_per_second"], r["events_per_second"], *r["cpu_us_per_event"].values())
            for r in results["r"]]
    return "r  HTTP calls through one `spillway web` to one node\n" + table(("", "requests/s", "events/s", "web us each", "node's"), rows)
