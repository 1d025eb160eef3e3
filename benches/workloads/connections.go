package main

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// writeKeys writes KIND-ca.crt, KIND.crt and KIND.key for each kind of key. Servers and clients share them.
func writeKeys(directory string) {
	kinds := map[string]func() crypto.Signer{
		"ecdsa": func() crypto.Signer { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) },
		"rsa":   func() crypto.Signer { return must(rsa.GenerateKey(rand.Reader, 2048)) },
	}
	now, tomorrow := time.Now(), time.Now().Add(24*time.Hour)
	authority := &x509.Certificate{
		Subject: pkix.Name{CommonName: "authority"}, NotBefore: now, NotAfter: tomorrow,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	holder := &x509.Certificate{
		Subject: pkix.Name{CommonName: "bench"}, NotBefore: now, NotAfter: tomorrow,
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}

	for kind, generate := range kinds {
		write := func(suffix, label string, der []byte) {
			text := pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der})
			check(os.WriteFile(filepath.Join(directory, kind+suffix), text, 0o600))
		}
		signer, key := generate(), generate()
		write("-ca.crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, authority, authority, signer.Public(), signer)))
		write(".crt", "CERTIFICATE", must(x509.CreateCertificate(rand.Reader, holder, authority, key.Public(), signer)))
		write(".key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key)))
	}
}

// connectWithTLS makes one call on each of many new connections. Both sides show a certificate.
func connectWithTLS(c *cluster, kind string, resumes bool) job {
	files := filepath.Join(c.keys, kind)
	settings := config(c.secureURL)
	settings.TLS = &tls.Config{
		RootCAs:      x509.NewCertPool(),
		Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(files+".crt", files+".key"))},
	}
	settings.TLS.RootCAs.AppendCertsFromPEM(must(os.ReadFile(files + "-ca.crt")))
	if resumes {
		settings.TLS.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	}

	callOnce := func(int) {
		client := connect(settings)
		defer client.Close()
		must(client.Get(ctx, "missing", clientv3.WithSerializable()))
	}
	callOnce(0)
	return calls(400, 20, 1, callOnce)
}

func scrapeBesideConnections(c *cluster) job {
	const count = 3_000
	openWatches(ctx, connections(c.urls[:1], count, count)).create(count, ofKey)

	// Compression would cost more than the scrape.
	scraper := http.Client{Transport: &http.Transport{DisableCompression: true}}
	return calls(100, 1, 1, func(int) { body(scraper.Get(c.webURL + "/metrics")) })
}
