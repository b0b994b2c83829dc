//! Runs the conformance tests of `object_store` in the empty bucket that `AWS_BUCKET` names. The
//! other `AWS_` variables select the gateway. A test that fails panics.

use object_store::{
    Result,
    aws::{AmazonS3Builder, Checksum, S3CopyIfNotExists},
    integration,
};

#[tokio::main]
async fn main() -> Result<()> {
    #[expect(deprecated, reason = "the test makes no TLS connection")]
    let provider = rustls::crypto::ring::default_provider();
    provider.install_default().expect("no other is installed");
    let builder = AmazonS3Builder::from_env()
        .with_allow_http(true)
        .with_copy_if_not_exists(S3CopyIfNotExists::Multipart);
    let store = builder.clone().build()?;

    integration::put_get_delete_list(&store).await;
    integration::list_with_offset_exclusivity(&store).await;
    integration::get_opts(&store).await;
    integration::list_uses_directories_correctly(&store).await;
    integration::list_with_delimiter(&store).await;
    integration::rename_and_copy(&store).await;
    integration::copy_if_not_exists(&store).await;
    integration::copy_rename_nonexistent_object(&store).await;
    integration::stream_get(&store).await;
    integration::multipart(&store, &store).await;
    integration::multipart_with_opts(&store, &store).await;
    integration::multipart_put_part_out_of_order(&store, &store).await;
    integration::multipart_race_condition(&store, true).await;
    integration::multipart_out_of_order(&store).await;
    integration::put_get_attributes(&store).await;
    integration::list_paginated(&store, &store).await;
    integration::put_opts(&store, true).await;
    let missing = integration::get_nonexistent_object(&store, None).await;
    assert!(matches!(missing, Err(object_store::Error::NotFound { .. })));

    for variant in [
        builder.clone().with_unsigned_payload(true),
        builder.clone().with_checksum_algorithm(Checksum::SHA256),
        builder.with_checksum_algorithm(Checksum::CRC64NVME),
    ] {
        integration::put_get_delete_list(&variant.build()?).await;
    }
    Ok(())
}
