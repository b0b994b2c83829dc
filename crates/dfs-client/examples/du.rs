//! Prints the total size of the files below each entry of a directory.
//!
//! ```sh
//! cargo run -p dfs-client --example du -- /etc/dfs/client.pem /datasets
//! ```

use std::{env, error::Error};

use dfs_client::Dfs;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [credentials, dir] = args.as_slice() else {
        return Err("usage: du CREDENTIALS DIRECTORY".into());
    };

    let dfs = Dfs::connect(credentials).await?;
    let mut entries = dfs.read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        let mut bytes = 0;
        if entry.metadata().is_dir() {
            // A prefix listing covers the whole subtree in few requests.
            let mut files = dfs.list_files(entry.path().join("")).await?;
            while let Some(file) = files.next_entry().await? {
                bytes += file.metadata().len();
            }
        } else {
            bytes = entry.metadata().len();
        }
        println!("{bytes:>16}  {}", entry.path().display());
    }
    dfs.close().await;
    Ok(())
}
