module luxrelay-interop-encryption

go 1.27
