// A device with Mbed TLS that asks for small records. It sends its stdin, reads BYTES, and prints the size of the largest record.
//
//   device PORT CA_FILE FRAGMENT_CODE BYTES

#include <mbedtls/entropy.h>
#include <mbedtls/ctr_drbg.h>
#include <mbedtls/net_sockets.h>
#include <mbedtls/ssl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int checked(const char *step, int result) {
    if (result < 0) {
        fprintf(stderr, "%s: error -0x%04x\n", step, (unsigned)-result);
        exit(1);
    }
    return result;
}

int main(int count, char **words) {
    mbedtls_entropy_context entropy;
    mbedtls_ctr_drbg_context generator;
    mbedtls_x509_crt ca;
    mbedtls_ssl_config config;
    mbedtls_ssl_context tls;
    mbedtls_net_context net;
    if (count != 5) return 2;
    alarm(60);

    mbedtls_entropy_init(&entropy);
    mbedtls_ctr_drbg_init(&generator);
    checked("seed", mbedtls_ctr_drbg_seed(&generator, mbedtls_entropy_func, &entropy, NULL, 0));
    mbedtls_x509_crt_init(&ca);
    checked("CA", mbedtls_x509_crt_parse_file(&ca, words[2]));
    mbedtls_ssl_config_init(&config);
    checked("defaults", mbedtls_ssl_config_defaults(&config, MBEDTLS_SSL_IS_CLIENT, MBEDTLS_SSL_TRANSPORT_STREAM, 0));
    checked("fragment length", mbedtls_ssl_conf_max_frag_len(&config, (unsigned char)atoi(words[3])));
    mbedtls_ssl_conf_ca_chain(&config, &ca, NULL);
    mbedtls_ssl_conf_rng(&config, mbedtls_ctr_drbg_random, &generator);

    mbedtls_net_init(&net);
    checked("connect", mbedtls_net_connect(&net, "127.0.0.1", words[1], MBEDTLS_NET_PROTO_TCP));
    mbedtls_ssl_init(&tls);
    checked("setup", mbedtls_ssl_setup(&tls, &config));
    checked("host name", mbedtls_ssl_set_hostname(&tls, "localhost"));
    mbedtls_ssl_set_bio(&tls, &net, mbedtls_net_send, mbedtls_net_recv, NULL);
    checked("handshake", mbedtls_ssl_handshake(&tls));

    // A write of 512 bytes is never partial, and a read returns one record.
    unsigned char buffer[16384];
    for (size_t length; (length = fread(buffer, 1, 512, stdin)) > 0;) {
        checked("write", mbedtls_ssl_write(&tls, buffer, length));
    }
    int largest = 0;
    for (int left = atoi(words[4]); left > 0;) {
        int length = checked("read", mbedtls_ssl_read(&tls, buffer, sizeof buffer));
        if (length == 0) return 1;
        if (length > largest) largest = length;
        left -= length;
    }
    printf("%d", largest);
    return 0;
}
