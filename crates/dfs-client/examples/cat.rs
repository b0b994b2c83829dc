//! Streams a file of the cluster to standard output, optionally from an offset.
//!
//! ```sh
//! cargo run -p dfs-client --example cat -- /etc/dfs/client.pem /logs/job.log 4096
//! ```

use std::{env, error::Error, io::SeekFrom};

use dfs_client::Dfs;
use tokio::io::{self, AsyncSeekExt as _, BufReader};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let (credentials, path, offset) = match args.as_slice() {
        [credentials, path] => (credentials, path, 0),
        [credentials, path, offset] => (credentials, path, offset.parse()?),
        _ => return Err("usage: cat CREDENTIALS PATH [OFFSET]".into()),
    };

    let dfs = Dfs::connect(credentials).await?;
    let mut file = dfs.open(path).await?;
    file.seek(SeekFrom::Start(offset)).await?;
    io::copy_buf(
        &mut BufReader::with_capacity(1 << 20, file),
        &mut io::stdout(),
    )
    .await?;
    dfs.close().await;
    Ok(())
}
