import java.io.FileInputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Sends large puts with Java's own HTTP client, which takes HTTP/2 under TLS. Usage: Puts URL CA_FILE */
public class Puts {
    static final int CLIENTS = 8;
    static final int ROUNDS = 10;
    static final int LIMIT_S = 60;

    public static void main(String[] arguments) throws Exception {
        var member = URI.create(arguments[0]);
        var tls = trusting(arguments[1]);

        var clients = new ArrayList<Callable<Void>>();
        for (int n = 0; n < CLIENTS; n++) {
            clients.add(() -> putAll(HttpClient.newBuilder().sslContext(tls).build(), member));
        }

        var threads = Executors.newFixedThreadPool(CLIENTS);
        try {
            for (var client : threads.invokeAll(clients)) {
                client.get();
            }
        } finally {
            threads.shutdown();
        }
    }

    static Void putAll(HttpClient client, URI member) throws Exception {
        for (int round = 0; round < ROUNDS; round++) {
            send(client, "PUT", member.resolve("/kv/k"), 40_000, 204);
            send(client, "PUT", member.resolve("/kv/k"), 300_000, 204);
            send(client, "POST", member.resolve("/v3/kv/put"), 300_000, 200);
        }

        // The client reads a refusal only after it has sent its whole body.
        send(client, "PUT", member.resolve("/kv/k"), 4_000_000, 413);
        send(client, "POST", member.resolve("/v3/kv/put"), 4_000_000, 429);
        return null;
    }

    static void send(HttpClient client, String method, URI uri, int bytes, int status) throws Exception {
        var body = HttpRequest.BodyPublishers.ofString("{\"key\":\"aw==\",\"value\":\"" + "A".repeat(bytes) + "\"}");
        var request = HttpRequest.newBuilder(uri).method(method, body).build();
        var response = client.sendAsync(request, BodyHandlers.ofString()).get(LIMIT_S, TimeUnit.SECONDS);
        if (response.statusCode() != status || response.version() != HttpClient.Version.HTTP_2) {
            throw new AssertionError(response + " over " + response.version() + ": " + response.body());
        }
    }

    static SSLContext trusting(String caFile) throws Exception {
        var authorities = KeyStore.getInstance(KeyStore.getDefaultType());
        authorities.load(null, null);
        try (var file = new FileInputStream(caFile)) {
            authorities.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }

        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(authorities);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);
        return tls;
    }
}
