//! What an embedded gateway shares with its broker: the monitoring port, tokens and votes. Neither crate imports the other.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use evenkeel_protocol::ReadVotes;
use evenkeel_transport::TokenHistory;
use tokio::runtime::Handle;
use tower::ServiceExt;

use crate::http::problem;

/// The paths below `/actuator` that the gateway serves, with all below them.
pub const ENDPOINTS: [&str; 5] =
    ["rebalance", "cluster", "exporting/pause", "exporting/resume", "health/gateway"];

/// What a running gateway offers.
pub struct Offer {
    /// The routes of its monitoring port.
    pub routes: Router,
    /// Where they run, so that they delay no heartbeat.
    pub runtime: Handle,
    /// Renders its metrics, without those of the process.
    pub metrics: Box<dyn Fn() -> String + Send + Sync>,
    /// Whether it can forward requests.
    pub is_ready: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Shared by the broker and its gateway.
#[derive(Clone, Default)]
pub struct EmbeddedGateway {
    offer: Arc<OnceLock<Offer>>,
    votes: Arc<OnceLock<ReadVotes>>,
    /// Both refuse the same revoked tokens, and the broker reports which tokens clients use.
    pub token_history: Arc<TokenHistory>,
}

impl EmbeddedGateway {
    /// The gateway has started.
    pub fn offer(&self, offer: Offer) {
        self.offer.get_or_init(|| offer);
    }

    /// The broker has started.
    pub fn offer_votes(&self, votes: ReadVotes) {
        self.votes.get_or_init(|| votes);
    }

    /// Reads the broker's votes, once it has started.
    pub fn votes(&self) -> ReadVotes {
        let votes = Arc::clone(&self.votes);
        Arc::new(move |groups| votes.get()?(groups))
    }

    /// Its part of a scrape.
    pub fn metrics(&self) -> String {
        self.offer.get().map(|offer| (offer.metrics)()).unwrap_or_default()
    }

    /// Whether it has started, and can forward requests.
    pub fn is_ready(&self) -> bool {
        self.offer.get().is_some_and(|offer| (offer.is_ready)())
    }

    /// Puts [`ENDPOINTS`] in front of the broker's routes.
    pub fn before(self, routes: Router) -> Router {
        Router::new().fallback_service(routes).layer(from_fn_with_state(self, dispatch))
    }
}

async fn dispatch(State(embedded): State<EmbeddedGateway>, request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let below = uri.path().strip_prefix("/actuator/").unwrap_or_default();
    if !ENDPOINTS.iter().any(|endpoint| below.starts_with(endpoint)) {
        return next.run(request).await;
    }
    if let Some(offer) = embedded.offer.get()
        && let Ok(Ok(response)) = offer.runtime.spawn(offer.routes.clone().oneshot(request)).await
    {
        return response;
    }
    let detail = "this broker's gateway is starting or has stopped; retry at another broker";
    problem(StatusCode::SERVICE_UNAVAILABLE, &uri, detail.to_owned())
}
