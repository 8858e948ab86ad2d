import java.io.*;
import java.net.URI;
import java.net.http.*;
import java.net.http.HttpRequest.BodyPublishers;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.*;
import java.util.concurrent.*;
import javax.net.ssl.*;

/** Sends one request for each line of its input, each on a new connection. See Java in clients.py. */
public class Client {
    public static void main(String[] arguments) throws Exception {
        var roots = KeyStore.getInstance("PKCS12");
        roots.load(null, null);
        var authority = CertificateFactory.getInstance("X.509").generateCertificate(new FileInputStream(arguments[0]));
        roots.setCertificateEntry("authority", authority);
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(roots);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);
        var input = new BufferedReader(new InputStreamReader(System.in, "UTF-8"));
        for (String line; (line = input.readLine()) != null; ) {
            try {
                System.out.println(send(tls, line.split("\t", -1)));
            } catch (ExecutionException error) {
                System.out.println("failed\t" + error.getCause());
            } catch (TimeoutException error) {
                System.out.println("no response\t");
            }
        }
    }

    /** The fields are the version, the method, the URL, the body in Base64, its framing, and the headers. */
    static String send(SSLContext tls, String[] fields) throws Exception {
        var version = fields[0].equals("2") ? HttpClient.Version.HTTP_2 : HttpClient.Version.HTTP_1_1;
        var upload = Base64.getDecoder().decode(fields[3]);
        var body = switch (fields[4]) {
            case "length" -> BodyPublishers.ofByteArray(upload);
            case "chunked" -> BodyPublishers.ofInputStream(() -> new ByteArrayInputStream(upload));
            default -> BodyPublishers.noBody();
        };
        var request = HttpRequest.newBuilder(URI.create(fields[2])).method(fields[1], body);
        for (int index = 5; index < fields.length; index += 2) {
            if (fields[index].equals("Expect")) {
                request.expectContinue(true);
            } else {
                request.header(fields[index], fields[index + 1]);
            }
        }
        var client = HttpClient.newBuilder().sslContext(tls).version(version).build();
        var response = client.sendAsync(request.build(), HttpResponse.BodyHandlers.ofByteArray()).get(30, TimeUnit.SECONDS);
        var output = new ByteArrayOutputStream();
        for (var header : response.headers().map().entrySet()) {
            for (var value : header.getValue()) {
                output.write((header.getKey() + ": " + value + "\r\n").getBytes());
            }
        }
        output.write("\r\n".getBytes());
        output.write(response.body());
        var used = response.version() == HttpClient.Version.HTTP_2 ? "2" : "1.1";
        return used + " " + response.statusCode() + "\t" + Base64.getEncoder().encodeToString(output.toByteArray());
    }
}
