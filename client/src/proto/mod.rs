//! The code that prost and tonic generate from the proto files.
#![allow(missing_docs, unreachable_pub, clippy::all)]

pub(crate) mod api {
    include!("generated/api.rs");
}

pub mod authpb {
    include!("generated/authpb.rs");
}

pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

pub(crate) use {google::rpc, mokv::v1};

pub(crate) mod mokv {
    pub(crate) mod v1 {
        include!("generated/mokv.v1.rs");
    }
}

pub(crate) mod health {
    include!("generated/grpc.health.v1.rs");
}

mod google {
    pub(crate) mod rpc {
        include!("generated/google.rpc.rs");
    }
}
