//! Posts events to `notify-webhook`. The URL often contains a token, so no message includes it.

use std::error::Error;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, ClientBuilder, Url};

use crate::config::{Config, ConfigError};
use crate::core::events::Record;

#[derive(Debug)]
pub(super) struct Webhook {
    client: Client,
    url: Url,
}

impl Webhook {
    pub(super) fn new(config: &Config) -> Result<Option<Webhook>, ConfigError> {
        let Some(text) = &config.notify_webhook else { return Ok(None) };
        let invalid = |reason: String| config.invalid("notify-webhook", reason);
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| invalid("it must be an http or https URL".into()))?;
        // A redirect would turn the POST into a GET, which succeeds and delivers nothing.
        let builder = Client::builder().redirect(reqwest::redirect::Policy::none());
        let builder = with_tls(builder.pool_max_idle_per_host(0), &url).map_err(invalid)?;
        let client = builder.build().map_err(|error| invalid(describe(error)))?;
        Ok(Some(Webhook { client, url }))
    }

    pub(super) async fn post(&self, record: &Record) -> Result<(), String> {
        let mut body = serde_json::to_value(record).expect("a record is plain data");
        // Slack, Mattermost and similar services show this field.
        body["text"] = format!("Strandline: {}", record.description).into();
        let request = self.client.post(self.url.clone()).header(CONTENT_TYPE, "application/json");
        let status = request.body(body.to_string()).send().await.map_err(describe)?.status();
        if status.is_success() { Ok(()) } else { Err(format!("the server answered {status}")) }
    }
}

#[cfg(feature = "tls")]
fn with_tls(builder: ClientBuilder, url: &Url) -> Result<ClientBuilder, String> {
    strandline_node::transport::tls::install_provider().map_err(|error| error.to_string())?;
    // Plain HTTP must work on a system that has no root certificates.
    Ok(if url.scheme() == "http" { builder.tls_certs_only([]) } else { builder })
}

#[cfg(not(feature = "tls"))]
fn with_tls(builder: ClientBuilder, url: &Url) -> Result<ClientBuilder, String> {
    match url.scheme() {
        "http" => Ok(builder),
        _ => Err("this program was built without TLS: use an http URL".into()),
    }
}

/// Returns the root cause of an error, because the outer messages say only that a request failed.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |cause| (*cause).source());
    causes.last().expect("the chain starts with the error").to_string()
}
