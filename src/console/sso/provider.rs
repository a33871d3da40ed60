//! The OpenID Connect protocol: discovery, the code exchange, ID token verification and userinfo.
//!
//! Invariants:
//! - Claims are returned only after the ID token's signature, issuer, audience, expiry and nonce
//!   have been verified. Userinfo must be about the same subject.
//! - Discovery runs once at a time, and its result is cached even if it is a failure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm, CoreProviderMetadata,
    CoreTokenResponse,
};
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret,
    CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce,
    OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError,
    Scope, SubjectIdentifier, UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;
use url::Url;

use pontoon_console_controller::sso::config::Config;
use pontoon_console_controller::sso::refusal::Refusal;

use crate::attempts::Attempt;
use crate::claims::Claims;
use crate::http::{HttpClient, TokenClient};

/// How long the provider's endpoints and keys are cached, including a key that it has withdrawn.
const DISCOVERY_LIFETIME: Duration = Duration::from_secs(300);
/// How long after a failed discovery the next one may start.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A client with an authorization endpoint, and possibly token and userinfo endpoints.
type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;
type IdToken = openidconnect::IdToken<
    OtherClaims,
    CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm,
    CoreJwsSigningAlgorithm,
>;

/// The claims that the standard does not define, such as groups.
#[derive(Debug, Deserialize, Serialize)]
struct OtherClaims(HashMap<String, Value>);

impl AdditionalClaims for OtherClaims {}

/// The outcome of the latest discovery.
struct Discovery {
    finished: Instant,
    client: anyhow::Result<Arc<Client>>,
}

impl Discovery {
    fn is_fresh(&self, max_age: Duration) -> bool {
        let lifetime = if self.client.is_ok() {
            max_age
        } else {
            DISCOVERY_RETRY_INTERVAL
        };
        self.finished.elapsed() < lifetime
    }
}

/// The identity provider.
pub(crate) struct Provider {
    issuer: IssuerUrl,
    client_id: ClientId,
    client_secret: ClientSecret,
    redirect_uri: RedirectUrl,
    scopes: Vec<Scope>,
    http: HttpClient,
    discovery: Mutex<Option<Discovery>>,
}

impl Provider {
    /// Reads the client secret and the CA, without sending a request.
    pub(crate) fn new(config: &Config, redirect_uri: Url) -> anyhow::Result<Provider> {
        let issuer = IssuerUrl::new(config.issuer.clone())?;
        let http = HttpClient::new(issuer.url(), config.ca_file().as_deref())?;
        http.check_url(issuer.url()).context("invalid issuer")?;

        Ok(Provider {
            issuer,
            client_id: ClientId::new(config.client_id.clone()),
            client_secret: ClientSecret::new(config.read_client_secret()?),
            redirect_uri: RedirectUrl::from_url(redirect_uri),
            scopes: config.scopes.iter().cloned().map(Scope::new).collect(),
            http,
            discovery: Mutex::default(),
        })
    }

    /// The provider's page at which the user signs in.
    pub(crate) async fn authorization_url(&self, attempt: Attempt) -> Result<Url, Refusal> {
        let client = self.client(DISCOVERY_LIFETIME).await?;
        let state = CsrfToken::new(attempt.state);
        let nonce = Nonce::new(attempt.nonce);
        let verifier = PkceCodeVerifier::new(attempt.pkce_verifier);

        let (url, _, _) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                move || state,
                move || nonce,
            )
            .add_scopes(self.scopes.clone())
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier))
            .url();
        self.http.check_url(&url)?;
        Ok(url)
    }

    /// Exchanges an authorization code for the user's claims. Userinfo is requested only if the ID
    /// token lacks the groups or the name.
    pub(crate) async fn claims(
        &self,
        attempt: Attempt,
        code: String,
        config: &Config,
    ) -> Result<Claims, Refusal> {
        let mut client = self.client(DISCOVERY_LIFETIME).await?;
        let tokens = self.exchange(&client, code, attempt.pkce_verifier).await?;

        let nonce = Nonce::new(attempt.nonce);
        let mut verified = self.verify(&client, &tokens, &nonce);
        if matches!(verified, Err(Refusal::Signature)) {
            // The provider may have rotated its keys. The token came directly from the provider, so
            // an anonymous client cannot cause this request.
            client = self.client(Duration::ZERO).await?;
            verified = self.verify(&client, &tokens, &nonce);
        }

        let mut claims = Claims {
            id_token: verified?,
            userinfo: Value::Null,
        };
        let has_groups = claims.get(&config.groups_claim).is_some();
        let is_complete = has_groups && claims.get(&config.name_claim).is_some();
        if is_complete || client.user_info_url().is_none() {
            return Ok(claims);
        }

        match self.userinfo(&client, &tokens, claims.subject()).await {
            Ok(userinfo) => claims.userinfo = userinfo,
            // The name has fallbacks. Missing groups would remove the user's access.
            Err(_) if has_groups => {}
            Err(error) => return Err(error.context("the userinfo request failed").into()),
        }
        Ok(claims)
    }

    /// Returns a client whose endpoints and keys were discovered less than `max_age` ago.
    async fn client(&self, max_age: Duration) -> anyhow::Result<Arc<Client>> {
        let mut cached = self.discovery.lock().await;
        let discovery = match cached.take() {
            Some(discovery) if discovery.is_fresh(max_age) => discovery,
            _ => {
                let client = self.discover().await;
                Discovery {
                    finished: Instant::now(),
                    client,
                }
            }
        };

        match &cached.insert(discovery).client {
            Ok(client) => Ok(client.clone()),
            Err(error) => Err(anyhow!("discovery failed: {error:#}")),
        }
    }

    async fn discover(&self) -> anyhow::Result<Arc<Client>> {
        let metadata =
            CoreProviderMetadata::discover_async(self.issuer.clone(), &self.http).await?;
        let auth_type = match metadata.token_endpoint_auth_methods_supported() {
            Some(methods) if !methods.contains(&CoreClientAuthMethod::ClientSecretBasic) => {
                AuthType::RequestBody
            }
            _ => AuthType::BasicAuth,
        };

        let secret = Some(self.client_secret.clone());
        let client = Client::from_provider_metadata(metadata, self.client_id.clone(), secret)
            .set_auth_type(auth_type)
            .set_redirect_uri(self.redirect_uri.clone());
        Ok(Arc::new(client))
    }

    async fn exchange(
        &self,
        client: &Client,
        code: String,
        pkce_verifier: String,
    ) -> Result<CoreTokenResponse, Refusal> {
        let request = client
            .exchange_code(AuthorizationCode::new(code))
            .context("the provider has no token endpoint")?
            .set_pkce_verifier(PkceCodeVerifier::new(pkce_verifier));

        // The provider's description and the parser's message are dropped: they may quote a token.
        request
            .request_async(&TokenClient(&self.http))
            .await
            .map_err(|error| match error {
                RequestTokenError::ServerResponse(response) => {
                    Refusal::denied(response.error().as_ref())
                }
                RequestTokenError::Parse(error, _) => {
                    Refusal::Provider(anyhow!("malformed token response at `{}`", error.path()))
                }
                other => {
                    Refusal::Provider(anyhow::Error::new(other).context("the token request failed"))
                }
            })
    }

    /// Verifies the ID token and returns its claims.
    fn verify(
        &self,
        client: &Client,
        tokens: &CoreTokenResponse,
        nonce: &Nonce,
    ) -> Result<Value, Refusal> {
        let token = tokens
            .extra_fields()
            .id_token()
            .context("the response has no ID token")?;
        // The library's default token type drops non-standard claims, so parse the token again.
        let token = token
            .to_string()
            .parse::<IdToken>()
            .context("malformed ID token")?;
        let verifier = client
            .id_token_verifier()
            .set_other_audience_verifier_fn(|_| true);
        let claims = token.claims(&verifier, nonce).map_err(refusal_of)?;

        // A token may have further audiences only if it names the console as its recipient.
        let is_for_console = match claims.authorized_party() {
            Some(party) => *party == self.client_id,
            None => claims.audiences().len() == 1,
        };
        if !is_for_console {
            return Err(Refusal::Audience);
        }
        if claims.subject().is_empty() {
            return Err(Refusal::Provider(anyhow!("the ID token has no subject")));
        }
        Ok(serde_json::to_value(claims).context("malformed claims")?)
    }

    async fn userinfo(
        &self,
        client: &Client,
        tokens: &CoreTokenResponse,
        subject: &str,
    ) -> anyhow::Result<Value> {
        let subject = SubjectIdentifier::new(subject.into());
        let request = client.user_info(tokens.access_token().clone(), Some(subject))?;
        let claims: UserInfoClaims<OtherClaims, CoreGenderClaim> =
            request.request_async(&self.http).await?;
        Ok(serde_json::to_value(claims)?)
    }
}

/// Classifies the reason why an ID token is not valid.
fn refusal_of(error: ClaimsVerificationError) -> Refusal {
    match error {
        ClaimsVerificationError::InvalidIssuer(_) => Refusal::Issuer,
        ClaimsVerificationError::InvalidAudience(_) => Refusal::Audience,
        ClaimsVerificationError::InvalidNonce(_) => Refusal::Nonce,
        ClaimsVerificationError::SignatureVerification(_) => Refusal::Signature,
        ClaimsVerificationError::Expired(_) => Refusal::Expired,
        other => Refusal::Provider(other.into()),
    }
}
