package Checks;

use v5.36;

use Exporter qw(import);
use Test::More;

our @EXPORT_OK = qw(refused);

sub refused ($function, $pattern, $claim) {
    local $Test::Builder::Level = $Test::Builder::Level + 1;
    return like(eval { $function->(); 1 } ? 'it succeeded' : $@, $pattern, $claim);
}

1;
