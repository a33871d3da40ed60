//! Connection examples for redis-cli and common drivers.
//!
//! Invariant: each example is a complete program that verifies the server with the downloaded CA
//! file, sends PING, prints the reply and exits. None of them writes to the service.

use pontoon_control::model::Connection;

const PYTHON: &str = r#"# pip install redis
import redis

with redis.Redis.from_url(
    $URI,
    ssl_ca_certs=$CA,
) as client:
    print(client.ping())"#;

const NODE: &str = r#"// npm install ioredis
const fs = require("fs");
const Redis = require("ioredis");

const client = new Redis($URI, {
  tls: { ca: fs.readFileSync($CA) },
});
client.ping().then(console.log).finally(() => client.disconnect());"#;

const GO: &str = r#"// go mod init example && go mod tidy && go run .
package main

import (
	"context"
	"crypto/x509"
	"fmt"
	"log"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	pem, err := os.ReadFile($CA)
	if err != nil {
		log.Fatal(err)
	}
	options, err := redis.ParseURL($URI)
	if err != nil {
		log.Fatal(err)
	}
	options.TLSConfig.RootCAs = x509.NewCertPool()
	options.TLSConfig.RootCAs.AppendCertsFromPEM(pem)
	client := redis.NewClient(options)
	defer client.Close()
	reply, err := client.Ping(context.Background()).Result()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(reply)
}"#;

const JAVA: &str = r#"// With Jedis and its dependencies in lib/: java -cp "lib/*" Main.java
import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import javax.net.ssl.*;
import redis.clients.jedis.*;

public class Main {
    public static void main(String[] args) throws Exception {
        var roots = KeyStore.getInstance(KeyStore.getDefaultType());
        roots.load(null, null);
        try (var pem = new FileInputStream($CA)) {
            for (var ca : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
                roots.setCertificateEntry("ca" + roots.size(), ca);
            }
        }
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(roots);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);
        var verifyHost = new SSLParameters();
        verifyHost.setEndpointIdentificationAlgorithm("HTTPS");
        var config = DefaultJedisClientConfig.builder()
            .user($USER).password($PASSWORD)
            .ssl(true).sslSocketFactory(tls.getSocketFactory()).sslParameters(verifyHost)
            .build();
        try (var client = new Jedis(new HostAndPort($HOST, $PORT), config)) {
            System.out.println(client.ping());
        }
    }
}"#;

const RUST: &str = r#"// cargo add rustls redis --features redis/tls-rustls
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let certificates = redis::TlsCertificates {
        client_tls: None,
        root_cert: Some(std::fs::read($CA)?),
    };
    let uri = $URI;
    let client = redis::Client::build_with_tls(uri, certificates)?;
    let reply: String = redis::cmd("PING").query(&mut client.get_connection()?)?;
    println!("{reply}");
    Ok(())
}"#;

/// Returns the name and code of each connection example, in display order. `ca_file` must be safe
/// to use unquoted in a shell.
pub(crate) fn all(connection: &Connection, ca_file: &str) -> Vec<(&'static str, String)> {
    let uri = connection.uri.replace('\'', r"'\''");
    let shell = format!("redis-cli --no-auth-warning --cacert {ca_file} -u '{uri}' PING");
    let programs = [
        ("Python", PYTHON),
        ("Node.js", NODE),
        ("Go", GO),
        ("Java", JAVA),
        ("Rust", RUST),
    ];
    let programs = programs.map(|(name, template)| (name, fill(template, connection, ca_file)));
    std::iter::once(("redis-cli", shell))
        .chain(programs)
        .collect()
}

/// Replaces each `$NAME` with a literal, in one pass, because a password may contain `$`.
fn fill(template: &str, connection: &Connection, ca_file: &str) -> String {
    // JSON's escapes for quotes and backslashes are valid in all of these languages.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let values = [
        ("URI", quoted(&connection.uri)),
        ("CA", quoted(ca_file)),
        ("USER", quoted(&connection.user)),
        ("PASSWORD", quoted(&connection.password)),
        ("HOST", quoted(&connection.host)),
        ("PORT", connection.port.to_string()),
    ];

    let filled = |piece: &str| {
        let mut values = values.iter();
        let found = values.find_map(|(name, value)| Some((value, piece.strip_prefix(name)?)));
        found.map_or_else(
            || piece.to_string(),
            |(value, rest)| format!("{value}{rest}"),
        )
    };
    template.split('$').map(filled).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_quoted_for_each_language() {
        let connection = Connection {
            uri: "rediss://default:it's@[::1]:7100".into(),
            host: "::1".into(),
            port: 7100,
            user: "default".into(),
            password: "a\"$HOST".into(),
            ca: String::new(),
            replica_uri: None,
            name_uri: None,
            replica_name_uri: None,
        };

        let all = all(&connection, "x-ca.pem");
        assert!(all.iter().all(|(_, text)| text.contains("x-ca.pem")));
        let of = |name| &all.iter().find(|(n, _)| *n == name).unwrap().1;
        assert!(of("redis-cli").ends_with(r"-u 'rediss://default:it'\''s@[::1]:7100' PING"));
        assert!(of("Python").contains("\"rediss://default:it's@[::1]:7100\","));
        assert!(of("Java").contains(r#".password("a\"$HOST")"#));
        assert!(of("Java").contains(r#"new HostAndPort("::1", 7100)"#));
    }
}
