//! Decodes an entry's payload with one copy of its command.

use std::sync::Arc;

use bincode::Decode;
use bincode::de::Decoder;
use bincode::de::read::Reader as _;
use bincode::error::DecodeError;

use crate::types::EntryPayload;

/// Decodes as the derived code would, which copies each command twice.
impl<C> Decode<C> for EntryPayload {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Ok(match u32::decode(decoder)? {
            0 => Self::Noop,
            1 => Self::Command(decode_shared(decoder)?),
            2 => Self::Membership(Decode::decode(decoder)?),
            found => {
                return Err(DecodeError::UnexpectedVariant {
                    type_name: "EntryPayload",
                    allowed: &bincode::error::AllowedEnumVariants::Range { min: 0, max: 2 },
                    found,
                });
            }
        })
    }
}

bincode::impl_borrow_decode!(EntryPayload);

fn decode_shared<D: Decoder>(decoder: &mut D) -> Result<Arc<[u8]>, DecodeError> {
    let length = usize::decode(decoder)?;
    decoder.claim_container_read::<u8>(length)?;
    let reader = decoder.reader();
    if let Some(bytes) = reader.peek_read(length).map(Arc::from) {
        reader.consume(length);
        return Ok(bytes);
    }
    let mut bytes = vec![0; length];
    reader.read(&mut bytes).map(|()| bytes.into())
}
