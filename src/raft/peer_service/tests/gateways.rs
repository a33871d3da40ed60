//! Tests of which requests a gateway certificate permits.

use pontoon_net::tls::peer::ALPN_RELAY;

use super::*;

/// Node 2, and a gateway's certificate.
async fn met() -> (Two, Arc<Credentials>) {
    let two = Two::start().await;
    let issued = two.authority.issue_gateway("c").unwrap();
    let gateway = two.credentials("gateway", &issued);
    (two, gateway)
}

#[tokio::test]
async fn a_gateway_is_told_the_status_and_nothing_else() {
    let (two, gateway) = met().await;
    let channel = two.channel(gateway).await;
    let mut admin = AdminClient::new(channel.clone());
    let status = admin.status(proto::Empty {}).await;
    assert_eq!(status.unwrap().into_inner().id, 2);
    // It comes to the service, which plays no more than status here.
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
    let (mut two, gateway) = met().await;
    let tcp = TcpStream::connect(&two.addr).await.unwrap();
    let mut session = gateway.connect(2, tcp, ALPN_RELAY).await.unwrap();
    let mut said = String::new();
    let read = tokio::time::timeout(TIME, session.read_to_string(&mut said));
    read.await.unwrap().unwrap();
    assert!(said.starts_with("-NOPERM a gateway certificate"), "{said}");
    assert!(two.relays.try_recv().is_err());
}
