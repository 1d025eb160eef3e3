// Prints random certificate chains with the verdict of crypto/x509, one JSON object a line.
// `make x509` compares mökv's verdicts with them: it must accept no chain that Go refuses, and each
// undamaged one that Go accepts. SEED=N chooses other chains.
package main

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	secure "crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/json"
	"encoding/pem"
	"flag"
	"fmt"
	"math/big"
	"math/rand"
	"net"
	"os"
	"slices"
	"time"
)

type cert = x509.Certificate

type testCase struct {
	Kind      string `json:"kind"`
	Trusted   string `json:"trusted"`
	Shown     string `json:"shown"`
	Host      string `json:"host"`
	Refusal   string `json:"refusal"`
	IsDamaged bool   `json:"is_damaged"`
}

type signer struct {
	crypto.Signer
	hash crypto.Hash
}

var (
	// The Rust test verifies at the same time.
	now     = time.Unix(1_750_000_000, 0)
	random  *rand.Rand
	unknown = asn1.ObjectIdentifier{1, 2, 3, 4}
	subnet  = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(24, 32)}}
)

// Changes of a sound certificate. Some are flaws, or are flaws at some places of a chain.
var edits = []func(*cert){
	func(c *cert) { c.NotAfter = now.Add(pick(-time.Second, 0)) },
	func(c *cert) { c.NotBefore = now.Add(pick(time.Second, 0)) },
	func(c *cert) { c.NotAfter = now.AddDate(100, 0, 0) },
	func(c *cert) { c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageClientAuth) },
	func(c *cert) { c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth) },
	func(c *cert) { c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageCodeSigning) },
	func(c *cert) { c.KeyUsage = pick(x509.KeyUsageCertSign, x509.KeyUsageDigitalSignature) },
	func(c *cert) { c.IsCA, c.MaxPathLenZero, c.BasicConstraintsValid = false, false, pick(true, false) },
	func(c *cert) { c.MaxPathLenZero = c.IsCA },
	func(c *cert) { c.DNSNames = []string{pick("*.example.org", "b.example.org", "example.com")} },
	func(c *cert) { c.IPAddresses = []net.IP{{10, 0, pick[byte](0, 1), 2}} },
	func(c *cert) { c.EmailAddresses = []string{"a@example.org"} },
	func(c *cert) { c.PermittedDNSDomains = []string{pick("example.org", ".example.org", "example.com")} },
	func(c *cert) { c.ExcludedDNSDomains = []string{pick("a.example.org", "example.com")} },
	func(c *cert) { c.PermittedIPRanges = subnet },
	func(c *cert) { c.ExcludedIPRanges = subnet },
	func(c *cert) { c.Policies = []x509.OID{must(x509.ParseOID("1.2.3"))} },
	func(c *cert) { c.OCSPServer = []string{"http://example.org"} },
	func(c *cert) { c.CRLDistributionPoints = []string{"http://example.org"} },
	func(c *cert) { c.AuthorityKeyId = []byte{1, 2} },
	func(c *cert) { c.Subject.Organization = []string{"a", "ö"} },
	func(c *cert) {
		c.ExtraExtensions = append(c.ExtraExtensions, pkix.Extension{Id: unknown, Critical: pick(true, false)})
	},
}

func main() {
	count := flag.Int("count", 30_000, "the number of chains")
	seed := flag.Int64("seed", 1, "chooses the chains, but not their keys")
	flag.Parse()
	random = rand.New(rand.NewSource(*seed))
	keys := []signer{
		{must(rsa.GenerateKey(secure.Reader, 2048)), crypto.SHA256},
		{must(ecdsa.GenerateKey(elliptic.P384(), secure.Reader)), crypto.SHA384},
		{ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)), 0},
	}
	// Most keys are of the fastest type.
	for range 30 {
		keys = append(keys, signer{must(ecdsa.GenerateKey(elliptic.P256(), secure.Reader)), crypto.SHA256})
	}
	for range *count {
		must(fmt.Fprintf(os.Stdout, "%s\n", must(json.Marshal(generate(keys)))))
	}
}

// Returns a chain of one to four certificates, of which the first is trusted.
func generate(keys []signer) testCase {
	it := testCase{Host: pick("", "", "a.example.org", "10.0.0.1")}
	var chain [][]byte
	var parent *cert
	var issuer signer
	for depth, last := 0, pick(0, 1, 1, 1, 1, 2, 2, 3); depth <= last; depth++ {
		isLeaf := depth == last
		own, key := draft(depth, !isLeaf || !oneIn(3)), pick(keys...)
		if depth == 0 {
			parent, issuer = own, key
		} else if oneIn(30) {
			issuer = pick(keys...)
		}
		parts := split(must(x509.CreateCertificate(secure.Reader, own, parent, key.Public(), issuer)))
		it.Kind = map[bool]string{true: "CA:TRUE", false: "ordinary"}[own.IsCA]
		if isLeaf && oneIn(3) || oneIn(15) {
			fields := split(parts[0])[1:]
			if isLeaf && oneIn(10) {
				it.IsDamaged = true
			} else {
				fields = fields[:6]
			}
			it.Kind, parts[0] = "version 1", join(fields)
		}
		if isLeaf && oneIn(2) {
			it.IsDamaged = true
			damage(parts[0], must(x509.MarshalPKIXPublicKey(key.Public())))
		}
		signature := must(crypto.SignMessage(issuer, secure.Reader, parts[0], issuer.hash))
		parts[2] = must(asn1.Marshal(asn1.BitString{Bytes: signature, BitLength: 8 * len(signature)}))
		chain, parent, issuer = append(chain, join(parts)), own, key
	}
	it.Trusted = encode(chain[:1])
	shown := chain[min(1, len(chain)-1):]
	slices.Reverse(shown)
	it.Shown = encode(shown)
	if err := verify(it.Trusted, shown, it.Host); err != nil {
		it.Refusal = err.Error()
	}
	return it
}

func draft(depth int, isCA bool) *cert {
	it := &cert{
		SerialNumber:          big.NewInt(1 + random.Int63n(1<<16)),
		Subject:               pkix.Name{CommonName: fmt.Sprint("n", depth)},
		NotBefore:             now.AddDate(-1, 0, 0),
		NotAfter:              now.AddDate(1, 0, 0),
		BasicConstraintsValid: true,
		IsCA:                  isCA,
		DNSNames:              []string{"a.example.org"},
		IPAddresses:           []net.IP{{10, 0, 0, 1}},
	}
	for range random.Intn(4) {
		pick(edits...)(it)
	}
	return it
}

// Changes one byte outside the key. A damaged key fails only later, in the handshake.
func damage(signed, key []byte) {
	at := random.Intn(len(signed) - len(key))
	if at >= bytes.Index(signed, key) {
		at += len(key)
	}
	signed[at] = pick(signed[at]^1<<random.Intn(8), signed[at]-1, byte(random.Intn(256)), 0)
}

// Verifies as crypto/tls does.
func verify(trusted string, shown [][]byte, host string) error {
	options := x509.VerifyOptions{
		Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: now, DNSName: host,
	}
	if host == "" {
		options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	}
	options.Roots.AppendCertsFromPEM([]byte(trusted))
	parsed, err := x509.ParseCertificates(slices.Concat(shown...))
	if err != nil {
		return err
	}
	for _, it := range parsed[1:] {
		options.Intermediates.AddCert(it)
	}
	_, err = parsed[0].Verify(options)
	return err
}

func split(sequence []byte) (parts [][]byte) {
	var values []asn1.RawValue
	must(asn1.Unmarshal(sequence, &values))
	for _, it := range values {
		parts = append(parts, it.FullBytes)
	}
	return parts
}

func join(parts [][]byte) []byte {
	return must(asn1.Marshal(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: slices.Concat(parts...)}))
}

func encode(chain [][]byte) (text string) {
	for _, der := range chain {
		text += string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	return text
}

func oneIn(n int) bool { return random.Intn(n) == 0 }

func pick[T any](choices ...T) T { return choices[random.Intn(len(choices))] }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
