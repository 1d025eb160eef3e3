import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.StreamObserver;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.InputStream;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;

/** Lets puts of grpc-java miss their deadlines, beside a watch on the same connection. Usage: Deadlines HOST:PORT */
public class Deadlines {
    static final int WRITERS = 50;
    static final int MISSES = 10_000;
    static final int VALUE_BYTES = 100_000;
    /** Deadlines up to this length end a put at any point of its upload. */
    static final int MAX_DEADLINE_US = 30_000;
    static final long LIMIT_US = 600_000_000;

    /** Sends encoded requests, and ignores the content of responses. */
    static final MethodDescriptor.Marshaller<byte[]> ENCODED = new MethodDescriptor.Marshaller<>() {
        public InputStream stream(byte[] message) {
            return new ByteArrayInputStream(message);
        }

        public byte[] parse(InputStream message) {
            return new byte[0];
        }
    };

    public static void main(String[] arguments) throws Exception {
        var channel = ManagedChannelBuilder.forTarget(arguments[0]).proxyDetector(address -> null).usePlaintext().build();
        var watch = new Watch();
        ClientCalls.asyncBidiStreamingCall(call(channel, "Watch/Watch", MethodType.BIDI_STREAMING, LIMIT_US), watch)
                .onNext(field(1, field(1, "watched".getBytes())));
        watch.awaitResponse();

        var misses = new AtomicInteger();
        Callable<Void> writer = () -> putUntilEnough(channel, misses);
        var threads = Executors.newFixedThreadPool(WRITERS);
        var writers = threads.invokeAll(Collections.nCopies(WRITERS, writer));
        threads.shutdown();
        for (var ended : writers) {
            ended.get();
        }

        // This put also needs the connection's window, which the others must have returned.
        put(channel, "watched", LIMIT_US);
        watch.awaitResponse();
    }

    static Void putUntilEnough(Channel channel, AtomicInteger misses) {
        while (misses.get() < MISSES) {
            try {
                put(channel, "large", ThreadLocalRandom.current().nextInt(MAX_DEADLINE_US));
            } catch (StatusRuntimeException failure) {
                // A member refuses a put that would miss its deadline.
                var code = failure.getStatus().getCode();
                if (code != Status.Code.DEADLINE_EXCEEDED && code != Status.Code.RESOURCE_EXHAUSTED) {
                    misses.set(MISSES);
                    throw failure;
                }
                misses.incrementAndGet();
            }
        }
        return null;
    }

    static void put(Channel channel, String key, long deadlineUs) {
        var request = new ByteArrayOutputStream();
        request.writeBytes(field(1, key.getBytes()));
        request.writeBytes(field(2, new byte[VALUE_BYTES]));
        ClientCalls.blockingUnaryCall(call(channel, "KV/Put", MethodType.UNARY, deadlineUs), request.toByteArray());
    }

    static ClientCall<byte[], byte[]> call(Channel channel, String name, MethodType type, long deadlineUs) {
        var method = MethodDescriptor.newBuilder(ENCODED, ENCODED).setFullMethodName("etcdserverpb." + name).setType(type);
        return channel.newCall(method.build(), CallOptions.DEFAULT.withDeadlineAfter(deadlineUs, TimeUnit.MICROSECONDS));
    }

    /** Encodes a field of bytes, or a nested message, in protobuf. */
    static byte[] field(int number, byte[] content) {
        var encoded = new ByteArrayOutputStream();
        encoded.write(number << 3 | 2);
        int length = content.length;
        for (; length >= 0x80; length >>= 7) {
            encoded.write(length | 0x80);
        }
        encoded.write(length);
        encoded.writeBytes(content);
        return encoded.toByteArray();
    }

    static class Watch implements StreamObserver<byte[]> {
        final LinkedBlockingQueue<Status> outcomes = new LinkedBlockingQueue<>();

        public void onNext(byte[] response) {
            outcomes.add(Status.OK);
        }

        public void onError(Throwable failure) {
            outcomes.add(Status.fromThrowable(failure));
        }

        public void onCompleted() {
            outcomes.add(Status.ABORTED);
        }

        void awaitResponse() throws InterruptedException {
            var outcome = outcomes.take();
            if (!outcome.isOk()) {
                throw new IllegalStateException("the watch has ended: " + outcome);
            }
        }
    }
}
