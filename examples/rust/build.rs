fn main() -> std::io::Result<()> {
    tonic_prost_build::configure()
        .build_server(false)
        .compile_protos(&["../../tq/proto/taskqueue.proto"], &["../../tq/proto"])
}
