module mokv/x509

go 1.27
