//! Compiles the CSI specification and the kubelet's registration protocol with protox, so that no
//! protoc is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../proto/csi/csi.proto");
    println!("cargo:rerun-if-changed=proto/registration.proto");
    let files = ["csi.proto", "registration.proto"];
    let mut descriptors = protox::compile(files, ["../../proto/csi", "proto"])?;
    // The comments of the specification are not valid rustdoc: indented text would run as doctests.
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    tonic_prost_build::configure()
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}
