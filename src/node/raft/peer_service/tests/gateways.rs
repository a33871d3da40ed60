//! Tests of which requests a gateway certificate permits.

use pontoon_net::tls::peer::ALPN_RELAY;

use super::*;

/// Starts node 2, and issues a gateway certificate.
async fn start_with_gateway() -> (Fixture, Arc<Credentials>) {
    let fixture = Fixture::start().await;
    let issued = fixture.authority.issue_gateway("c").unwrap();
    let gateway = fixture.credentials("gateway", &issued);
    (fixture, gateway)
}

#[tokio::test]
async fn a_gateway_may_only_read_the_status() {
    let (fixture, gateway) = start_with_gateway().await;
    let channel = fixture.channel(gateway).await;
    let mut admin = AdminClient::new(channel.clone());
    let status = admin.status(proto::Empty {}).await;
    assert_eq!(status.unwrap().into_inner().id, 2);
    // The request is authorized and reaches the mock, which does not implement it.
    let watched = admin.watch(proto::Empty {}).await.map(drop);
    assert_eq!(watched.unwrap_err().code(), Code::Unimplemented);

    let others = [
        admin
            .add_learner(proto::AddRequest::default())
            .await
            .map(drop),
        admin
            .promote(proto::PromoteRequest::default())
            .await
            .map(drop),
        admin.remove(proto::NodeRequest::default()).await.map(drop),
        admin
            .transfer(proto::NodeRequest::default())
            .await
            .map(drop),
        admin
            .replace(proto::ReplaceRequest::default())
            .await
            .map(drop),
        admin
            .digest(proto::DigestRequest::default())
            .await
            .map(drop),
        admin.snapshot(proto::Empty {}).await.map(drop),
        admin.log_status(proto::Empty {}).await.map(drop),
        admin.base(proto::Empty {}).await.map(drop),
        admin
            .entries(proto::EntriesRequest::default())
            .await
            .map(drop),
        admin.archived(proto::ArchivedTo::default()).await.map(drop),
    ];
    for refused in others {
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        let why = refused.message();
        assert!(why.contains("use an admin certificate"), "{why}");
    }
    let vote = PeerClient::new(channel).vote(proto::Frame::default()).await;
    assert_eq!(vote.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_gateway_has_no_session() {
    let (mut fixture, gateway) = start_with_gateway().await;
    let tcp = TcpStream::connect(&fixture.addr).await.unwrap();
    let mut session = gateway.connect(2, tcp, ALPN_RELAY).await.unwrap();
    let mut reply = String::new();
    let read = tokio::time::timeout(TIMEOUT, session.read_to_string(&mut reply));
    read.await.unwrap().unwrap();
    assert!(
        reply.starts_with("-NOPERM a gateway certificate"),
        "{reply}"
    );
    assert!(fixture.relays.try_recv().is_err());
}
