//! Tests of HTTP requests that meet a change of primary or a shutdown at a chosen moment.

use std::sync::atomic::Ordering::Relaxed;

use tokio::io::{AsyncReadExt, BufReader, DuplexStream};
use tokio::task::{spawn_local, yield_now};

use super::forwarding::{lead_with_autocommit, switch_over, three_nodes};
use crate::conn::Conn;
use crate::http;
use crate::testing::{TestNode, line, run, send};

type Client = BufReader<DuplexStream>;

fn connect(node: &TestNode) -> Client {
    node.server.live.http.store(true, Relaxed);
    let (near, far) = tokio::io::duplex(1 << 16);
    spawn_local(Conn::open(far, node.server.clone(), node.session()).run_any_protocol());
    BufReader::new(near)
}

async fn post(client: &mut Client, path: &str, body: &str) {
    let headers = format!("Authorization: Bearer t\r\nContent-Length: {}", body.len());
    send(
        client,
        &format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}"),
    )
    .await;
}

/// Returns the status, the word `close` if the connection ends, and the body.
async fn response(client: &mut Client) -> String {
    let mut text = line(client).await[9..13].to_owned();
    let mut len = 0;
    while let Some(header) = line(client).await.split_once(": ") {
        match header {
            ("content-length", value) => len = value.parse().unwrap(),
            ("connection", "close") => text += "close ",
            _ => {}
        }
    }

    client.take(len).read_to_string(&mut text).await.unwrap();
    text
}

#[test]
fn the_first_line_decides_the_protocol_even_if_it_arrives_in_parts() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        for (rest, expected) in [("\r\n", "$-1"), (" HTTP/1.1\r\n\r\n", "HTTP/1.1 401")] {
            let mut client = connect(&node);
            for part in ["G", "ET /ping", rest] {
                send(&mut client, part).await;
                yield_now().await;
            }
            assert!(line(&mut client).await.starts_with(expected), "{expected}");
        }

        while !node.server.clients.is_empty() {
            yield_now().await;
        }
    });
}

#[test]
fn a_request_is_told_that_http_is_off_unless_the_node_is_loading() {
    run(async {
        let node = TestNode::new(false);
        let answer = async |request: &str| {
            let mut client = connect(&node);
            node.server.live.http.store(false, Relaxed);
            send(&mut client, request).await;
            line(&mut client).await
        };
        let request = "GET /ping HTTP/1.1\r\n\r\n";

        node.server.engine.locked().await.role = pontoon_engine::Role::Loading;
        assert!(answer(request).await.starts_with("HTTP/1.1 503"));

        node.lead(1, 1);
        assert!(answer(request).await.starts_with("HTTP/1.1 403"));
        assert_eq!(answer("GET /ping\r\n").await, "$-1");
    });
}

#[test]
fn a_pipelined_request_follows_a_response_that_filled_the_socket() {
    run(async {
        let node = TestNode::new(false);
        lead_with_autocommit(&node, 1);
        let mut client = connect(&node);
        let text = "a".repeat(70_000);

        post(&mut client, "/echo", &text).await;
        post(&mut client, "/incr/n", "").await;
        assert!(response(&mut client).await.contains(&text));
        assert_eq!(response(&mut client).await, r#"200 {"result":1}"#);
    });
}

#[test]
fn a_write_with_an_unknown_outcome_gets_an_error() {
    run(async {
        for is_shutdown in [false, true] {
            let node = TestNode::new(false);
            node.lead(1, 1);
            let mut client = connect(&node);
            post(&mut client, "/pipeline", r#"[["PING"],["INCR","n"]]"#).await;
            node.proposal().await;

            if is_shutdown {
                http::stop(&node.server).await;
            } else {
                node.engine.lock().end_epoch();
            }
            let text = response(&mut client).await;
            assert!(
                text.starts_with(r#"503 close {"error":"UNKNOWN "#),
                "{text}"
            );
            assert_eq!(node.server.http_clients.unknown_outcomes.load(Relaxed), 1);
        }
    });
}

#[test]
fn a_stopping_node_closes_idle_connections_and_finishes_requests() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut idle = connect(&node);
        post(&mut idle, "/ping", "").await;
        assert_eq!(response(&mut idle).await, r#"200 {"result":"PONG"}"#);
        let mut busy = connect(&node);
        post(&mut busy, "/incr/n", "").await;
        let write = node.proposal().await;

        tokio::join!(http::drain(&node.server), async {
            assert_eq!(line(&mut idle).await, "", "it is disconnected");
            node.apply(2, &write);
        });
        assert_eq!(response(&mut busy).await, r#"200 close {"result":1}"#);
    });
}

#[test]
fn a_transaction_that_a_switchover_splits_runs_once() {
    run(async {
        let (_network, nodes) = three_nodes();
        let mut client = connect(&nodes[0]);
        let body = format!("[{}]", vec![r#"["INCR","n"]"#; 20_000].join(","));
        post(&mut client, "/multi-exec", &body).await;
        while nodes[0].server.clients.list()[0].about.lock().multi <= 0 {
            yield_now().await;
        }

        switch_over(&nodes);
        assert!(response(&mut client).await.starts_with("200 close "));
        let mut reader = connect(&nodes[1]);
        post(&mut reader, "/get/n", "").await;
        assert_eq!(response(&mut reader).await, r#"200 {"result":"20000"}"#);
    });
}

#[test]
fn a_standby_forwards_even_in_redirect_mode() {
    run(async {
        let (_network, nodes) = three_nodes();
        nodes[2].server.live.redirect.store(true, Relaxed);
        let mut client = connect(&nodes[2]);

        post(&mut client, "/incr/n", "").await;
        assert!(response(&mut client).await.ends_with(r#"{"result":1}"#));
    });
}
