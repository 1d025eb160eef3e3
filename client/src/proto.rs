//! The code that prost and tonic generate from `proto/`.
#![allow(missing_docs, unreachable_pub, clippy::all)]

pub(crate) mod api {
    tonic::include_proto!("api");
}

pub mod authpb {
    tonic::include_proto!("authpb");
}

pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

pub(crate) use {google::rpc, mokv::v1};

mod mokv {
    pub(crate) mod v1 {
        tonic::include_proto!("mokv.v1");
    }
}

pub(crate) mod health {
    tonic::include_proto!("grpc.health.v1");
}

mod google {
    pub(crate) mod rpc {
        tonic::include_proto!("google.rpc");
    }
}
