module mokv/kernels

go 1.27
