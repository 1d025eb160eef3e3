module mokv/kernels

go 1.26
