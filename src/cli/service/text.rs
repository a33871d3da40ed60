//! Formats the console's responses as text for `pontoon service`.

use serde_json::Value as Json;

use pontoon_common::time::stamp;
use pontoon_term::table;

/// A text in it; empty where there is none.
pub fn word<'a>(json: &'a Json, key: &str) -> &'a str {
    json[key].as_str().unwrap_or("")
}

/// All services, a line each.
pub fn rows_of(all: &Json) -> String {
    let mut rows = vec![
        ["id", "name", "plan", "cloud", "region", "port", "health"]
            .map(String::from)
            .to_vec(),
    ];
    for seen in all.as_array().into_iter().flatten() {
        let s = &seen["service"];
        let mut row: Vec<String> = ["id", "name", "plan", "cloud", "region"]
            .map(|k| word(s, k).to_string())
            .to_vec();
        row.extend([s["port"].to_string(), word(seen, "health").to_string()]);
        rows.push(row);
    }
    table(&rows)
}

/// One of them: how to connect, its nodes, what is wrong and what is being done.
pub fn text_of(seen: &Json) -> String {
    let (s, c) = (&seen["service"], &seen["connection"]);
    let mut rows = vec![
        ["node", "role", "state", "lag", "keys", "address"]
            .map(String::from)
            .to_vec(),
    ];
    for n in seen["nodes"].as_array().into_iter().flatten() {
        let state = match (n["lost"].as_bool(), n["answers"].as_bool()) {
            (Some(true), _) => "disk lost",
            (_, Some(true)) => "reachable",
            _ => "unreachable",
        };
        rows.push(vec![
            n["id"].to_string(),
            word(n, "role").into(),
            state.into(),
            n["lag"].to_string(),
            n["keys"].to_string(),
            match word(n, "host") {
                "" => word(n, "client_addr").into(),
                host => format!("{}, {host}", word(n, "client_addr")),
            },
        ]);
    }
    let uris = [
        ("URI", "uri"),
        ("Replica URI", "replica_uri"),
        ("URI by name", "name_uri"),
        ("Replica by name", "replica_name_uri"),
    ];
    let uris = uris.map(|(what, key)| (what, word(c, key)));
    let uris = uris.into_iter().filter(|(_, uri)| !uri.is_empty());
    let uris = uris.map(|(what, uri)| format!("{what}  {uri}\n"));
    let ca = match word(c, "ca") {
        "" => "",
        _ => "CA  see `connection.ca` with --output json\n",
    };
    // What the page says of it, too.
    let troubles = seen["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|n| {
            let all = n["troubles"].as_array().into_iter().flatten();
            all.filter_map(move |t| Some(format!("\nnode {}: {}", n["id"], t.as_str()?)))
        });
    let limits = seen["limits"].as_array().into_iter().flatten();
    let limits = limits.filter_map(|l| Some(format!("\n{}", l.as_str()?)));
    let forks = seen["forks"].as_array().into_iter().flatten();
    let forks = forks.map(|f| {
        let (name, said) = (word(f, "name"), word(f, "said"));
        format!("\ncreating fork {name}: {said}")
    });
    format!(
        "{} ({}): {}, {}\n{}{ca}{}{}{}\n{}{}",
        word(s, "name"),
        word(s, "id"),
        word(s, "plan"),
        word(seen, "health"),
        uris.collect::<String>(),
        table(&rows),
        troubles.collect::<String>(),
        limits.collect::<String>(),
        word(seen, "doing"),
        forks.collect::<String>(),
    )
}

/// What a service that lost a majority of its disks can go on with.
pub fn left_of(seen: &Json) -> String {
    let left: Vec<&Json> = seen["left"].as_array().into_iter().flatten().collect();
    if left.is_empty() {
        return "no recovery options: either a majority of the disks is intact, or no disk or \
             archive is left"
            .into();
    }
    let mut rows = vec![["option", "last index", "time"].map(String::from).to_vec()];
    for l in left {
        let time = l["time_ms"].as_u64().map_or(String::new(), stamp);
        rows.push(vec![word(l, "confirm").into(), l["last"].to_string(), time]);
    }
    format!(
        "NOTHING WAS CHANGED. A majority of the service's disks is lost or unreachable. \
         Recovering from one of these options loses the writes that it does not contain:\n\
         {}\n\
         To proceed, add --confirm OPTION",
        table(&rows)
    )
}

/// What backups hold.
pub fn parts_of(all: &Json) -> String {
    let mut rows = vec![
        ["number", "kind", "first", "last", "time", "bytes"]
            .map(String::from)
            .to_vec(),
    ];
    for b in all.as_array().into_iter().flatten() {
        rows.push(vec![
            b["number"].to_string(),
            match word(b, "kind") {
                "base" => "full".into(),
                kind => kind.into(),
            },
            b["first"].to_string(),
            b["last"].to_string(),
            rfc3339(&b["time_ms"]),
            b["bytes"].to_string(),
        ]);
    }
    table(&rows)
}

/// Unix milliseconds as people write a time.
pub fn rfc3339(ms: &Json) -> String {
    stamp(ms.as_u64().unwrap_or(0))
}

/// What happened.
pub fn events_of(all: &Json) -> String {
    let rows: Vec<Vec<String>> = all
        .as_array()
        .into_iter()
        .flatten()
        .map(|e| {
            vec![
                rfc3339(&e["at_ms"]),
                word(e, "service").into(),
                word(e, "kind").into(),
                word(e, "text").into(),
                word(e, "by").into(),
            ]
        })
        .collect();
    table(&rows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_is_shown_with_how_to_connect_and_what_is_wrong() {
        let uri = "rediss://default:pw@localhost:7100";
        let mut seen = json!({
            "service": { "name": "sessions", "id": "s-1", "plan": "business" },
            "health": "running",
            "connection": { "uri": uri, "replica_uri": format!("{uri}1"), "name_uri": null, "ca": "PEM" },
            "nodes": [{
                "id": 2, "role": "standby", "answers": true, "lag": 0, "keys": 3, "client_addr": "10.0.0.7:31000", "host": "rack-1",
                "troubles": ["clock is 2 s behind the console's"],
            }],
            "limits": ["Nodes 1 and 2 share the host rack-1."],
        });
        let text = text_of(&seen);
        for part in [
            "sessions (s-1): business, running\nURI  rediss://default:pw@localhost:7100\n",
            "Replica URI  rediss://default:pw@localhost:71001\nCA  ",
            "10.0.0.7:31000, rack-1",
            "\nnode 2: clock is 2 s behind",
            "\nNodes 1 and 2 share the host",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("by name"), "{text}");
        // As a viewer has it.
        seen["connection"] = Json::Null;
        assert!(!text_of(&seen).contains("URI"));
    }
}
