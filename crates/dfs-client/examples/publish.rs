//! Stores standard input as the next numbered version of a data set, and points `LATEST` to it.
//!
//! Any number of publishers may run at once. Each gets its own number, `LATEST` never goes back,
//! and readers never see an incomplete version.
//!
//! ```sh
//! tar c data | cargo run -p dfs-client --example publish -- /etc/dfs/client.pem /datasets/web
//! ```

use std::{env, error::Error, path::Path};

use dfs_client::{Dfs, ErrorCode, OpenOptions, PutCondition};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [credentials, dir] = args.as_slice() else {
        return Err("usage: publish CREDENTIALS DIRECTORY".into());
    };
    let dir = Path::new(dir);
    let pointer = dir.join("LATEST");
    let dfs = Dfs::connect(credentials).await?;
    dfs.create_dir_all(dir).await?;

    // `create_new` reserves the name at once, but the file appears only when it is closed.
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    let (mut number, _) = read_pointer(&dfs, &pointer).await?;
    let mut file = loop {
        number += 1;
        match options.open(&dfs, dir.join(number.to_string())).await {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {}
            opened => break opened?,
        }
    };
    let bytes = tokio::io::copy(&mut tokio::io::stdin(), &mut file).await?;
    file.close().await?;

    // Compare and swap, unless a later version has been published meanwhile.
    loop {
        let (latest, unchanged) = read_pointer(&dfs, &pointer).await?;
        if latest >= number {
            break;
        }
        match dfs.put(&pointer, number.to_string(), unchanged).await {
            Ok(_) => break,
            Err(error) if error.code() == ErrorCode::PreconditionFailed => {}
            Err(error) => return Err(error.into()),
        }
    }
    println!("published version {number} ({bytes} bytes)");
    dfs.close().await;
    Ok(())
}

/// Returns the latest version number, and the condition that it has not changed since.
async fn read_pointer(dfs: &Dfs, path: &Path) -> Result<(u64, PutCondition), Box<dyn Error>> {
    match dfs.read_versioned(path).await {
        Ok((data, version)) => {
            let number = String::from_utf8(data)?.parse()?;
            Ok((number, PutCondition::IfVersion(version)))
        }
        Err(error) if error.code() == ErrorCode::NotFound => Ok((0, PutCondition::IfAbsent)),
        Err(error) => Err(error.into()),
    }
}
