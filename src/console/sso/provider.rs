//! The OpenID Connect protocol: discovery, token requests, ID token verification and userinfo.
//!
//! Invariants:
//! - Claims are returned only after the ID token's signature, issuer, audience, expiry and nonce
//!   have been verified. Userinfo and the result of a refresh must be about the same subject.
//! - Discovery runs once at a time, and its result is cached even if it is a failure.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm, CoreProviderMetadata,
    CoreRequestTokenError, CoreTokenResponse,
};
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClaimsVerificationError, ClientId, ClientSecret,
    CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce, NonceVerifier,
    OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RefreshToken,
    RequestTokenError, Scope, SubjectIdentifier, UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use url::Url;

use pontoon_console_controller::sso::config::Config;
use pontoon_console_controller::sso::refusal::Refusal;

use crate::attempts::Attempt;
use crate::claims::Claims;
use crate::http::{HttpClient, RequestError, TokenClient};

/// How long the provider's endpoints and keys are cached, including a key that it has withdrawn.
const DISCOVERY_LIFETIME: Duration = Duration::from_secs(300);
/// How long after a failed discovery the next one may start.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The scope that asks for a refresh token.
const OFFLINE_ACCESS: &str = "offline_access";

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
    /// Whether [`OFFLINE_ACCESS`] is added to `scopes` if the provider offers it. Some providers
    /// refuse a sign-in with a scope that they do not know.
    wants_offline_access: bool,
    offers_offline_access: AtomicBool,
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
            wants_offline_access: config.offline_access
                && !config.scopes.iter().any(|scope| scope == OFFLINE_ACCESS),
            offers_offline_access: AtomicBool::new(false),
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
        let mut scopes = self.scopes.clone();
        if self.wants_offline_access && self.offers_offline_access.load(Ordering::SeqCst) {
            scopes.push(Scope::new(OFFLINE_ACCESS.into()));
        }

        let (url, _, _) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                move || state,
                move || nonce,
            )
            .add_scopes(scopes)
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier))
            .url();
        self.http.check_url(&url)?;
        Ok(url)
    }

    /// Exchanges an authorization code for the user's claims, and a refresh token if there is one.
    pub(crate) async fn claims(
        &self,
        attempt: Attempt,
        code: String,
        config: &Config,
    ) -> Result<(Claims, Option<String>), Refusal> {
        let client = self.client(DISCOVERY_LIFETIME).await?;
        let tokens = self.exchange(&client, code, attempt.pkce_verifier).await?;

        let nonce = Nonce::new(attempt.nonce);
        let claims = self
            .claims_of(client, &tokens, Some(&nonce), config)
            .await?;
        let refresh_token = tokens.refresh_token().map(|token| token.secret().clone());
        Ok((claims, refresh_token))
    }

    /// Exchanges `refresh_token` for the current claims of `subject`, and for its successor.
    pub(crate) async fn refresh(
        &self,
        subject: &str,
        refresh_token: &mut String,
        config: &Config,
    ) -> Result<Claims, Refusal> {
        let client = self.client(DISCOVERY_LIFETIME).await?;
        let tokens = client
            .exchange_refresh_token(&RefreshToken::new(refresh_token.clone()))
            .context("the provider has no token endpoint")?
            .request_async(&TokenClient(&self.http))
            .await
            .map_err(refusal_of_request)?;
        if let Some(successor) = tokens.refresh_token() {
            refresh_token.clone_from(successor.secret());
        }

        // An ID token is optional in the response to a refresh.
        if tokens.extra_fields().id_token().is_none() {
            return Ok(Claims {
                id_token: json!({ "sub": subject }),
                userinfo: self.userinfo(&client, &tokens, subject).await?,
            });
        }
        let claims = self.claims_of(client, &tokens, None, config).await?;
        if claims.subject() != subject {
            return Err(anyhow!("the refreshed ID token is about another user").into());
        }
        Ok(claims)
    }

    /// Verifies the ID token in `tokens`. Userinfo is requested only if that lacks the groups or
    /// the name.
    async fn claims_of(
        &self,
        mut client: Arc<Client>,
        tokens: &CoreTokenResponse,
        nonce: Option<&Nonce>,
        config: &Config,
    ) -> Result<Claims, Refusal> {
        let mut verified = self.verify(&client, tokens, nonce);
        if matches!(verified, Err(Refusal::Signature)) {
            // The provider may have rotated its keys. The token came directly from the provider, so
            // an anonymous client cannot cause this request.
            client = self.client(Duration::ZERO).await?;
            verified = self.verify(&client, tokens, nonce);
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

        match self.userinfo(&client, tokens, claims.subject()).await {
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
        let mut scopes = metadata.scopes_supported().into_iter().flatten();
        let is_offered = scopes.any(|scope| scope.as_str() == OFFLINE_ACCESS);
        self.offers_offline_access
            .store(is_offered, Ordering::SeqCst);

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

        request
            .request_async(&TokenClient(&self.http))
            .await
            .map_err(refusal_of_request)
    }

    /// Verifies the ID token and returns its claims. Only a sign-in has a `nonce`.
    fn verify(
        &self,
        client: &Client,
        tokens: &CoreTokenResponse,
        nonce: Option<&Nonce>,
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
        let check_nonce = |sent: Option<&Nonce>| nonce.map_or(Ok(()), |own| own.verify(sent));
        let claims = token.claims(&verifier, check_nonce).map_err(refusal_of)?;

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

/// Drops the provider's description and the parser's message, because they may quote a token.
fn refusal_of_request(error: CoreRequestTokenError<RequestError>) -> Refusal {
    match error {
        RequestTokenError::ServerResponse(response) => Refusal::denied(response.error().as_ref()),
        RequestTokenError::Parse(error, _) => {
            Refusal::Provider(anyhow!("malformed token response at `{}`", error.path()))
        }
        other => Refusal::Provider(anyhow::Error::new(other).context("the token request failed")),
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
