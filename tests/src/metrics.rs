//! Reads the Prometheus metrics of a process.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
    net::TcpStream,
};

use anyhow::{Context as _, Result, ensure};

/// The response to a scrape.
pub struct MetricsPage {
    /// Metric names as written in a query; histograms without their suffixes.
    names: BTreeSet<String>,
    /// Values by name and labels, as in `dfs_chunks{live_replicas="3"}`.
    values: BTreeMap<String, f64>,
}

impl MetricsPage {
    /// Fetches the metrics of the process that listens on `address`.
    ///
    /// # Errors
    /// The process does not respond, or the page is malformed.
    pub fn fetch(address: &str) -> Result<Self> {
        let mut stream = TcpStream::connect(address).with_context(|| address.to_owned())?;
        write!(
            stream,
            "GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, text) = response
            .split_once("\r\n\r\n")
            .context("no end of the headers")?;
        ensure!(
            head.starts_with("HTTP/1.1 200 ") && text.ends_with("# EOF\n"),
            "{response}"
        );
        let typed = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let name = |(name, kind): (&str, &str)| {
            if kind == "counter" {
                format!("{name}_total")
            } else {
                name.to_owned()
            }
        };
        let samples = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| {
                let (series, value) = line.rsplit_once(' ').context("no value")?;
                Ok((
                    series.to_owned(),
                    value.parse().with_context(|| line.to_owned())?,
                ))
            });
        Ok(Self {
            names: typed.map(name).collect(),
            values: samples.collect::<Result<_>>()?,
        })
    }

    /// Returns the names of all metrics.
    #[must_use]
    pub fn into_names(self) -> BTreeSet<String> {
        self.names
    }

    /// Returns the value of a series.
    ///
    /// # Errors
    /// The page does not have it.
    pub fn get(&self, series: &str) -> Result<f64> {
        let found = self.values.get(series).copied();
        found.with_context(|| format!("no {series} among {:?}", self.values.keys()))
    }

    /// Adds up the series of the metric `name` whose labels contain `text`.
    #[must_use]
    pub fn sum(&self, name: &str, text: &str) -> f64 {
        self.values
            .iter()
            .filter(|(series, _)| {
                series
                    .strip_prefix(name)
                    .is_some_and(|labels| labels.contains(text))
            })
            .map(|(_, value)| value)
            .sum()
    }
}
