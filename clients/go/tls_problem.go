package evenkeel

import "strings"

// tlsProblem returns the cause and its remedy if a client and a gateway cannot agree on TLS, and otherwise "". gRPC
// passes on only the text of such an error.
func tlsProblem(f *failure, usesTLS bool) string {
	_, x509, isX509 := strings.Cut(strings.TrimSuffix(f.message, `"`), "x509: ")
	switch {
	case f.fromEvenkeel:
	case strings.Contains(x509, "unknown authority"):
		return "the gateway's certificate is not from a trusted CA; name the cluster's ca.crt, as in EVENKEEL_CA"
	case strings.Contains(x509, "expired"):
		return "the gateway's certificate has expired or is not valid yet; renew it, or check the clocks"
	case strings.Contains(x509, "valid for"), strings.Contains(x509, "IP SANs"):
		return "the gateway's certificate is not valid for the host name (x509: " + x509 +
			"); use one of its names, or set EVENKEEL_CLI_TLS_SERVER_NAME"
	case isX509:
		return "the gateway's certificate is not accepted (x509: " + x509 + "); check it with `evenkeel tls inspect`"
	case strings.Contains(f.message, "does not look like a TLS handshake"):
		return "this port does not speak TLS; name no CA, or enable TLS there"
	case !usesTLS && strings.Contains(f.message, "server preface: unexpected EOF"):
		// A TLS alert is shorter than the header of any frame of HTTP/2.
		return "this port accepts only TLS; name the cluster's ca.crt, as in EVENKEEL_CA"
	}
	return ""
}
